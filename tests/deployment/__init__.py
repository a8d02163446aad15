"""The files in ``docs/deploy/``, checked with the programs that read them.

``nox -s deployment`` runs these tests. They need ``systemd-analyze``, ``promtool`` and
``prometheus`` (Debian: ``apt-get install systemd prometheus``). A plain ``pytest`` leaves them out.
"""
