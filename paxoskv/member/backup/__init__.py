"""Backup and restore: the latest version of every key in one file, and a new cluster from it.

Read the modules in this order:

- :mod:`.file`: the format.
- :mod:`.saving`: which file a new backup replaces, and how.
- :mod:`.streams`: backups in pipes.
- :mod:`.online`: a backup of a running cluster; :mod:`._pause` keeps transactions out of it.
- :mod:`.survivors`: a backup from the surviving data directories of a cluster.
- :mod:`._salvage`, :mod:`._damage`: what is readable in a damaged directory, and what is not.
- :mod:`.restore`: the data directories of a new cluster, from a backup.
- :mod:`.contents`, :mod:`.table`: the keys of a backup without a restore, in a temporary table.
- :mod:`._progress`: reports on long work.

Progress and warnings go to the logger ``paxoskv.backup``.
"""
