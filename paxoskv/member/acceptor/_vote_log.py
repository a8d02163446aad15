"""The vote log: the instances of the Accepts that an acceptor has recently received, in order.

While a client copies all keys, to new members or to a backup, other clients keep writing. So the
copying client follows this log to find the keys that it must read again. It cannot use the feed,
which has only the versions known to be chosen: a vote can make a proposal chosen without any
acceptor learning that.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

import trio

from paxoskv._base.identity import new_id
from paxoskv.limits import FEED_TIME, MAX_VOTE_LOG, MAX_VOTE_LOG_PAGE
from paxoskv.paxos.messages import Instance
from paxoskv.wire.messages import Trace, Traced


class VoteLog:
    """The keys and versions of the Accepts since the first reader arrived."""

    __slots__ = ("_incarnation", "_keys", "_offset", "_until")

    def __init__(self) -> None:
        self._incarnation = new_id()
        self._keys: deque[tuple[str, int]] = deque(maxlen=MAX_VOTE_LOG)
        self._offset = 0  # the total number of entries ever added
        self._until = 0.0  # when the log is abandoned, unless it is read again

    @property
    def is_abandoned(self) -> bool:
        """Whether the log has had no reader for ``FEED_TIME``."""
        return trio.current_time() > self._until

    def add(self, keys: list[tuple[str, int]]) -> None:
        """Append the keys and versions of some Accepts."""
        self._keys += keys
        self._offset += len(keys)

    def since(self, trace: Trace) -> Traced:
        """Return the next keys after an offset: a full page, unless they are the last."""
        self._until = trio.current_time() + FEED_TIME
        behind = self._offset - trace.offset
        if trace.incarnation != self._incarnation or not 0 <= behind <= len(self._keys):
            return Traced(self._incarnation, self._offset, None)
        keys = [*islice(reversed(self._keys), max(behind - MAX_VOTE_LOG_PAGE, 0), behind)]
        lowest = dict(sorted(keys, reverse=True))
        return Traced(
            self._incarnation, trace.offset + len(keys), (*map(Instance._make, lowest.items()),)
        )
