"""Limits the threads and connections of clients that were unpickled.

Dask unpickles a script's client for each task, and keeps all these copies. They cannot share one
trio client, because closing a copy must end its own calls, blocks and watches, and no others. So
each copy has its own portal, but an idle one ends, and the copy's next call starts a new one.

Such a portal runs for as long as anything refers to its :class:`Pin`: a call, a block, an
iterator or a mirror that needs the portal, or this module, if the portal was used recently.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from contextlib import suppress
from typing import Final

MAX_RECENT: Final = 16
"""How many unpickled clients stay connected while they are idle, besides each thread's last one."""

_recent: Final[OrderedDict[Pin, None]] = OrderedDict()  # the least recently used comes first
_local: Final = threading.local()


class Pin:
    """Keeps a portal running. It takes no lock, which a fork could leave locked."""

    def touch(self) -> None:
        """Record a use of the portal.

        The caller may be about to begin a call. However many other clients are used meanwhile, its
        own thread keeps the portal running until then.
        """
        _local.pin = self
        _recent.pop(self, None)
        _recent[self] = None
        with suppress(KeyError):  # other threads have emptied it
            while len(_recent) > MAX_RECENT:
                _recent.popitem(last=False)
