"""The trail of an acceptor: the instances for which it was asked to vote lately, in that order.

Whoever copies all keys to new members follows it, and so knows which of them to look at again. A
feed would not do, for a vote may make something chosen without anybody knowing.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

import trio

from ..identity import new_id
from ..limits import FEED_TIME, MAX_VOTE_LOG, MAX_VOTE_LOG_PAGE
from ..paxos.messages import Instance, Trace, Traced


class VoteLog:
    """The keys and versions of the Accepts since somebody began to follow."""

    __slots__ = ("_incarnation", "_keys", "_offset", "_until")

    def __init__(self) -> None:
        self._incarnation = new_id()
        self._keys: deque[tuple[str, int]] = deque(maxlen=MAX_VOTE_LOG)
        self._offset = 0  # how many there were in all
        self._until = 0.0

    @property
    def over(self) -> bool:
        """Whether nobody has followed the trail for a while."""
        return trio.current_time() > self._until

    def note(self, keys: list[tuple[str, int]]) -> None:
        """Take note of the keys and versions of some Accepts."""
        self._keys += keys
        self._offset += len(keys)

    def since(self, trace: Trace) -> Traced:
        """Return the next keys after a place: a full page, unless they are the last."""
        self._until = trio.current_time() + FEED_TIME
        behind = self._offset - trace.offset
        if trace.incarnation != self._incarnation or not 0 <= behind <= len(self._keys):
            return Traced(self._incarnation, self._offset, None)
        keys = [*islice(reversed(self._keys), max(behind - MAX_VOTE_LOG_PAGE, 0), behind)]
        lowest = dict(sorted(keys, reverse=True))
        return Traced(
            self._incarnation, trace.offset + len(keys), (*map(Instance._make, lowest.items()),)
        )
