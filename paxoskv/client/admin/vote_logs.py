"""Reading the vote logs of acceptors, to find the keys that changed while all keys were copied.

Reconfigurations and backups both do this. An acceptor starts its log when it is first asked for it,
and keeps only the latest votes, in memory. So a log has a *gap* at the first read, after a restart,
and if its reader is too slow.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import trio

from paxoskv._base.tasks import map_concurrently
from paxoskv.limits import MAX_VOTE_LOG, MAX_VOTE_LOG_PAGE
from paxoskv.paxos.messages import AcceptorId, Instance
from paxoskv.wire.messages import Trace, Traced

START_LOG: Final = Trace(b"", 0)
"""The first request to an acceptor. The reply is a gap, and says where the log ends."""

_LOG_PAGES: Final = MAX_VOTE_LOG // MAX_VOTE_LOG_PAGE


class VoteLogReader:
    """Follows the vote logs of several acceptors.

    Args:
        ask: returns an acceptor's reply to a request; None: read no further in its log.
        on_votes: called with the keys of each page, each with its lowest version there.
        on_gap: called with an acceptor whose log has a gap, so that any key may have changed.

    Attributes:
        votes: how many votes have been read, in all logs.
        is_outpaced: whether a log has grown about as fast as it was read, or faster. It then
            overflowed during a read or for the second time, or a read took more pages than a log
            holds.
    """

    def __init__(
        self,
        ask: Callable[[AcceptorId, Trace], Awaitable[Traced | None]],
        on_votes: Callable[[Iterable[Instance]], None],
        on_gap: Callable[[AcceptorId], None],
    ) -> None:
        self.votes = 0
        self.is_outpaced = False
        self._ask = ask
        self._on_votes = on_votes
        self._on_gap = on_gap
        self._positions: dict[AcceptorId, Trace] = {}  # the request for each log's next page
        self._overflowed: set[AcceptorId] = set()
        self._read_at = -math.inf  # when the latest read ended

    def continue_after(self, acceptor: AcceptorId, page: Traced) -> None:
        """Let the next read of a log begin where a page has ended."""
        self._positions[acceptor] = Trace(page.incarnation, page.offset)

    async def read(self, acceptors: Iterable[AcceptorId], *, every: float = 0.0) -> None:
        """Read some logs to their ends, concurrently. If this is cancelled, no vote is skipped.

        Args:
            acceptors: whose logs to read.
            every: do nothing if the latest read ended less than this many seconds ago.

        Raises:
            Exception: the first error of ``ask`` or of a callback.
        """
        if trio.current_time() - self._read_at >= every:
            await map_concurrently(self._read_log, acceptors)
            self._read_at = trio.current_time()

    async def read_unless_outpaced(self, acceptors: Iterable[AcceptorId]) -> None:
        """Read as :meth:`read` does, but leave the rest to that call once ``is_outpaced`` is true.

        Each page takes a round trip, so a distant reader may never reach the end of a busy log.
        """
        await map_concurrently(partial(self._read_log, may_stop=True), acceptors)

    async def _read_log(self, acceptor: AcceptorId, *, may_stop: bool = False) -> None:
        pages = 0
        while not (may_stop and self.is_outpaced):
            position = self._positions.get(acceptor, START_LOG)
            page = await self._ask(acceptor, position)
            if page is None:
                return
            self.continue_after(acceptor, page)
            if page.keys is None:
                if page.incarnation == position.incarnation:
                    # One overflow between two reads may be a burst. But each makes a copy begin
                    # anew, so with one after another, it would never end.
                    self.is_outpaced |= pages > 0 or acceptor in self._overflowed
                    self._overflowed.add(acceptor)
                self._on_gap(acceptor)
                return
            self._on_votes(page.keys)
            votes = page.offset - position.offset
            self.votes += votes
            if votes < MAX_VOTE_LOG_PAGE:
                return
            pages += 1
            self.is_outpaced |= pages > _LOG_PAGES
