"""Export and import: the live keys as JSON Lines. ``docs/storage.md`` specifies the format.

Unlike a backup, an export has only data, and goes into a cluster that is running.

Read the modules in this order:

- :mod:`.holders`: which values are locks.
- :mod:`.exporting`: from entries to lines.
- :mod:`._json_stream`: reads JSON objects one at a time, with their line numbers.
- :mod:`.reading`: checks a whole file, and puts it into a temporary table.
- :mod:`.importing`: writes that table to a cluster, each key by compare-and-set.
"""
