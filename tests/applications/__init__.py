"""paxoskv under real frameworks: the examples of ``docs/applications.md``, gevent and eventlet.

``nox -s applications`` installs those and runs these tests. A plain ``pytest`` leaves them out.
"""
