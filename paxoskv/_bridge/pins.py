"""Limits the threads and connections of clients that were unpickled.

Dask unpickles a script's client for each task, and keeps all these copies. They cannot share one
trio client, because closing a copy must end its own calls, blocks and watches, and no others. So
each copy has its own portal, but an idle one ends, and the copy's next call starts a new one.

Such a portal runs for as long as anything refers to its :class:`Pin`: a call, a block, an
iterator or a mirror that needs the portal, or this module, if the portal was used recently.

A worker may also keep many copies, such as one for each tenant, and use them in turn. The least
recently used one is then always the next, and each call would reconnect. So a copy that has had to
reconnect becomes a *regular*, which no other copy displaces while it is in use.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from contextlib import suppress
from typing import Final

from .clock import monotonic

MAX_RECENT: Final = 16
"""How many unpickled clients stay connected while they are idle, besides each thread's last one."""

MAX_REGULARS: Final = 64
"""How many regulars stay connected besides those. With three members, each takes six descriptors,
and a process often may have only 1,024."""

REGULAR_IDLE_TIME: Final = 60.0
"""Seconds without a use after which a regular disconnects, as soon as another copy connects."""

_regulars: Final[dict[Pin, float]] = {}  # the time of the last use
_recent: Final[OrderedDict[Pin, None]] = OrderedDict()  # the least recently used comes first
_local: Final = threading.local()


class Pin:
    """Keeps a portal running. It takes no lock, which a fork could leave locked.

    Args:
        reconnects: whether the client has had an earlier portal in this process.
    """

    def __init__(self, *, reconnects: bool) -> None:
        self._reconnects = reconnects
        oldest = monotonic() - REGULAR_IDLE_TIME
        for pin, used in _regulars.copy().items():
            if used < oldest:
                _regulars.pop(pin, None)

    def touch(self) -> None:
        """Record a use of the portal.

        The caller may be about to begin a call. However many other clients are used meanwhile, its
        own thread keeps the portal running until then.
        """
        _local.pin = self
        _recent.pop(self, None)
        if self._reconnects and (self in _regulars or len(_regulars) < MAX_REGULARS):
            _regulars[self] = monotonic()
            return
        _recent[self] = None
        with suppress(KeyError):  # other threads have emptied it
            while len(_recent) > MAX_RECENT:
                _recent.popitem(last=False)
