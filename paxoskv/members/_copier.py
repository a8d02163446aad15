"""Copies to the new members of a cluster all that the old ones have.

Rule R13 wants every instance read from a majority of the old members *in the change*. That would
make a change last for minutes. So all are read before it, while these members keep a *trail* of
those that they vote on. What is on no trail when the change has begun is as it was read.
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import trio

from ..client.client import Client
from ..errors import Unavailable
from ..limits import (
    COPY_REST,
    MAX_BATCH_BYTES,
    MAX_FRAME_REQUESTS,
    MAX_PAGE_KEYS,
    MAX_TRAIL_PAGE,
    MAX_VERSION,
    MAX_WRITTEN_KEYS,
)
from ..paxos.handover import Lack, compare
from ..paxos.messages import (
    MEMBERS,
    AcceptorId,
    Commit,
    Compacted,
    Copy,
    Drop,
    Fetch,
    Instance,
    Read,
    Request,
    Status,
    Survey,
    Trace,
)
from ..tasks import each_at_once
from ._party import Party

logger: Final = logging.getLogger(__name__)

_FIRST: Final = Instance("", 0)
_DURABLY: Final = Read(Instance(MEMBERS, MAX_VERSION))  # its answer waits for the disk; no Commit's
_SETTLED: Final = 32  # instances that are settled at a time; their values may be large
_LEEWAY: Final = 32_768  # so many keys may be written at the start, and then just be written again
_MOMENT: Final = 1.0  # seconds: if a pass takes no longer, the next one can be in the change
_REPORT: Final = 2.0  # seconds between two lines of progress


class Copier:
    """Lets the new members of a party learn all that is chosen. It may be cancelled at any time.

    All methods raise what :meth:`.Party.ask` does.
    """

    def __init__(self, client: Client, party: Party) -> None:
        self._client = client
        self._party = party
        self._next: Instance | None = _FIRST  # where the pass through all keys goes on
        self._written: OrderedDict[str, int] = OrderedDict()  # keys to read again from a version
        self._trails: dict[AcceptorId, Trace] = {}  # up to where each was followed
        self._votes = 0  # how many were on them
        self._keys = 0  # how many the cluster has
        self._done = 0  # how many were compared
        self._reported = trio.current_time()

    async def count(self) -> None:
        """Find out who answers, and how many keys there are."""
        states = await self._party.ask_all(Status())
        self._keys = max(state.keys for state in states.values())

    async def copy_ahead(self) -> None:
        """Copy before the change, until little is left, or writers turn out to be faster."""
        await self._follow_trails()
        took, may_rest = math.inf, True
        while (self._next is not None or took > _MOMENT) and not self._is_outrun(1.0):
            if self._next is not None:
                await self._step_ahead(may_rest=not self._is_outrun(0.5))
                continue
            # Each pass copies what was written during the one before, so they must get shorter.
            began, before = trio.current_time(), took
            for _ in range(0, len(self._written), MAX_PAGE_KEYS):
                await self._step_ahead(may_rest=may_rest)
            took = trio.current_time() - began
            if took > before * 3 / 4:
                if not may_rest:
                    return
                may_rest = False

    def _is_outrun(self, share: float) -> bool:
        """Return whether more keys wait to be read again than this share of those read so far."""
        return len(self._written) > share * min(self._done + _LEEWAY, MAX_WRITTEN_KEYS)

    async def _step_ahead(self, *, may_rest: bool) -> None:
        """Copy a page. If clients have written meanwhile, leave them the acceptors for a while."""
        began, votes = trio.current_time(), self._votes
        await self._step()
        await self._follow_trails()
        if may_rest and self._votes > votes:
            await trio.sleep(min(COPY_REST * (trio.current_time() - began), _REPORT))

    async def finish(self) -> None:
        """Copy what is left, in the change. The trails end where it began."""
        await self._follow_trails()
        while self._next is not None or self._written:
            await self._step()

    async def _follow_trails(self) -> None:
        await each_at_once(self._follow_trail, self._party.old)

    async def _follow_trail(self, acceptor: AcceptorId) -> None:
        """Follow a trail to its end. If it has a gap, all keys must be read anew."""
        trace = self._trails.get(acceptor, Trace(b"", 0))
        while traced := await self._party.ask(acceptor, trace):
            votes = traced.place - trace.place
            trace = self._trails[acceptor] = Trace(traced.life, traced.place)
            if traced.keys is None:
                self._next, self._done = _FIRST, 0
                self._written.clear()
                return
            for key, ver in traced.keys:
                self._written[key] = min(ver, self._written.get(key, ver))
            self._votes += votes
            if votes < MAX_TRAIL_PAGE:
                return

    async def _step(self) -> None:
        """Copy the next page of all keys, or else some of those that were written since."""
        if self._next is not None:
            self._next = await self._copy(Survey(self._next, ()))
            left = max(self._keys - self._done, 0) + len(self._written)
        else:
            count = min(len(self._written), MAX_PAGE_KEYS)
            keys = (*sorted(Instance(*self._written.popitem(last=False)) for _ in range(count)),)
            start = _FIRST if keys else None
            while start is not None:
                start = await self._copy(Survey(start, keys))
            left = len(self._written)
        if trio.current_time() >= self._reported + _REPORT:
            self._reported = trio.current_time()
            done = self._done
            logger.info(
                "copied %d of %d keys (%d %%)", done, done + left, 100 * done // (done + left or 1)
            )

    async def _copy(self, survey: Survey) -> Instance | None:
        """Let the new members learn what they lack of a page. Return where the next one starts."""
        stocks = await self._party.ask_all(survey)
        lacks, end = compare(stocks, self._party.new, stocks.keys() - self._party.old)
        undecided = [lack for lack in lacks if lack.source is None]
        for at in range(0, len(undecided), _SETTLED):
            some = undecided[at : at + _SETTLED]
            await self._teach(some, await each_at_once(self._settle, some))
        for source in stocks:
            left = [lack for lack in lacks if lack.source == source]
            while left:
                fetch = Fetch(tuple(lack.instance for lack in left[:MAX_PAGE_KEYS]))
                fetched = await self._party.ask(source, fetch)
                if fetched is None or None in fetched.items:
                    return survey.start  # the others have it, too
                await self._teach(left, fetched.items)
                del left[: len(fetched.items)]
        keys = {key for stock in stocks.values() for key, _, _ in stock.items}
        self._done += sum(end is None or key < end.key for key in keys)
        return end

    async def _settle(self, lack: Lack) -> Copy | None:
        """Return what is chosen for an instance with votes. None: they never choose anything."""
        key, ver = lack.instance
        decision = await self._client.settle(key, ver, None)
        if not isinstance(decision, Compacted):
            return None if decision is None else Copy(ver, decision, is_floor=False)
        for acceptor in [*self._party.links]:
            fetched = await self._party.ask(acceptor, Fetch((lack.instance,)))
            if fetched is not None and isinstance(copy := fetched.items[0], Copy):
                return copy
        raise Unavailable(f"only acceptors that were away know version {ver} of {key!r}")

    async def _teach(self, lacks: Sequence[Lack], copies: Sequence[Copy | None]) -> None:
        """Tell the pupils of the first of these lacks what is chosen, and wait for their disks."""

        async def teach(pupil: AcceptorId) -> None:
            missing = [
                (lack.instance.key, copy)
                for lack, copy in zip(lacks, copies, strict=False)
                if copy is not None and pupil in lack.pupils
            ]
            for requests in commit_frames(missing):
                await self._party.ask(pupil, *requests)

        await each_at_once(teach, self._party.new)


def commit_frames(copies: Iterable[tuple[str, Copy]]) -> Iterator[list[Request]]:
    """Yield the requests of frames that teach an acceptor these versions and floors, durably."""
    requests: list[Request] = []
    size = 0
    for key, (ver, proposal, is_floor) in copies:
        instance = Instance(key, ver)
        requests.append(Commit(instance, proposal.id, proposal))
        if is_floor:
            requests.append(Drop(instance))
        size += len(proposal.value or b"")
        if size >= MAX_BATCH_BYTES or len(requests) >= MAX_FRAME_REQUESTS // 2:
            yield [*requests, _DURABLY]
            requests, size = [], 0
    if requests:
        yield [*requests, _DURABLY]
