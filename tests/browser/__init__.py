"""The page of ``paxoskv playground``, played in a real browser.

``nox -s browser`` installs Playwright and runs these tests. They need ``chromium`` on the PATH
(Debian: ``apt-get install chromium``). A plain ``pytest`` leaves them out.
"""
