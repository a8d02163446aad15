"""Backup and restore: the latest version of every key in one file, and a new cluster from it.

Read the modules in this order:

- :mod:`.file`: the format, and how a file is replaced atomically.
- :mod:`.streams`: backups in pipes.
- :mod:`.online`: a backup of a running cluster.
- :mod:`.survivors`: a backup from the surviving data directories of a cluster.
- :mod:`._salvage`, :mod:`._damage`: what is readable in a damaged directory, and what is not.
- :mod:`.restore`: the data directories of a new cluster, from a backup.
- :mod:`.token_base`: where the fencing tokens of a new cluster start.
- :mod:`.contents`, :mod:`.table`: the keys of a backup without a restore, in a temporary table.
- :mod:`._progress`: reports on long work.

Progress and warnings go to the logger ``paxoskv.backup``.
"""
