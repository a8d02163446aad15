"""A user on Windows installs paxoskv, and uses it alone and with members on Linux.

pytest runs on Linux, and starts a Windows build of CPython under Wine. ``wine.py`` builds that
Python, and has the workarounds for Wine. The files in ``programs/`` run on it.
"""
