"""Whom to ask for a page of a scan. Any quorum gives a correct page, so this affects only speed.

Read the modules in this order:

- :mod:`._reader`: reads the pages, mostly from the quorum that was the fastest for the page before
- :mod:`._hedging`: asks the other acceptors if that quorum is late
- :mod:`._newcomers`: keeps scans away from members that are not filled
- :mod:`._page`: the result

Rounds see the choice only as the :class:`.Route` of a call.
"""

from ._page import Page
from ._reader import PageReader

__all__ = ["Page", "PageReader"]
