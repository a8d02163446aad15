"""Values that exist, and locks that are held, while a block runs.

Both rest on values that expire. If a process dies, or cannot reach the acceptors, what it held is
free after about one ttl. By then its block has been cancelled.

From the outside in:

- :class:`Block` is what ``kv.lock()`` and ``kv.keep()`` return: a reusable context manager and
  decorator for trio. ``block.acquisition()`` makes a new :class:`Acquisition`, in any thread.
- :class:`Acquisition` is one use. ``await acquire()`` returns its :class:`Held`, and ``await
  release()`` ends it; any tasks of the client's thread may call them. ``abandon()`` ends it without
  waiting. It calls ``on_interrupt`` when its block must stop.
- An *agent* does all the I/O: it acquires, renews and cleans up for all acquisitions of one key. It
  is a task of the client, so cancelling a caller never interrupts a write or a clean-up.
- :class:`Holdings` has the agents of one client, and winds them down when the client closes.

A wrapper for threads or asyncio does what :class:`Block` does, with its own *who* (the current
thread or task), and with :class:`Uses` to match each exit to its entry::

    # entry
    statement = entering_statement(self)
    acquisition = block.acquisition()
    check_not_nested(acquisition, who)
    acquisition.on_interrupt = ...        # is called in the client's thread
    held = acquisition.acquire()          # in the client's thread
    uses.enter(acquisition, who, state, statement)  # state: what the wrapper needs at the exit

    # exit, decorated with per_statement
    own, freed = uses.leave(who, statement)
    for use in freed: use.acquisition.abandon()    # in the client's thread
    if own in freed: own.acquisition.release()     # in the client's thread; may raise LeaseLost

If the entry or the exit is interrupted, the wrapper has ``abandon()`` called, which may be
repeated. :func:`uses_around` tells which blocks the caller is in, so that only they hear of a loss.
"""

from ._acquisition import Acquisition
from ._agent import Holdings, open_holdings
from ._block import Block, check_not_generator
from ._held import Held
from ._keep import keep
from ._lock import contenders, lock
from ._queue import check_owner
from ._statements import Statement, entering_statement, per_statement
from ._uses import Uses, check_not_nested, uses_around

__all__ = [
    "Acquisition",
    "Block",
    "Held",
    "Holdings",
    "Statement",
    "Uses",
    "check_not_generator",
    "check_not_nested",
    "check_owner",
    "contenders",
    "entering_statement",
    "keep",
    "lock",
    "open_holdings",
    "per_statement",
    "uses_around",
]
