"""The files in ``docs/deploy/``, checked with the programs that read them.

``nox -s deployment`` runs these tests. They need ``systemd-analyze``, ``promtool``,
``prometheus`` and ``haproxy`` (Debian: ``apt-get install systemd prometheus haproxy``). A plain
``pytest`` leaves them out. The tests of the manual's procedures also need root and iproute2.
"""
