"""Catching up: an acceptor that was away learns what it missed.

The acceptor asks the others as any client does, page by page, for the latest version of each key.
It learns each that is newer than what it knows to be chosen, with the versions in between that the
others still keep. So only chosen entries are sent, never votes or promises. A version that is not
decided yet is finished first, as for any reader (rule R6).

The acceptor goes through all keys when it starts, after it was stopped or cut off from the others,
and after its store has failed. Without a reason it does so slowly, and at most once in
``CATCH_UP_INTERVAL``. It looks up a single key after a commit for a proposal that it had not voted
for.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from random import Random
from time import time
from typing import Final

import trio

from ..client.client import Client
from ..errors import PaxosKVError, ProtocolError, StoreDamaged
from ..limits import (
    AWAY,
    CATCH_UP_BATCH,
    CATCH_UP_BYTES,
    CATCH_UP_INTERVAL,
    CATCH_UP_KEYS,
    CATCH_UP_LEAST,
    CATCH_UP_PAUSE,
    CATCH_UP_REST,
    CATCH_UP_SPEED,
    MAX_BATCH_BYTES,
    MAX_VERSION,
)
from ..paxos.messages import Commit, Instance
from ..paxos.operation import Latest
from ..tasks import each_at_once
from ._retry import repeat
from .host import Host

logger: Final = logging.getLogger(__name__)

_OVERHEAD: Final = 1024  # a key in a page takes as much time as so many bytes of a value, roughly
_SHORT: Final = 0.005  # so short pauses, in seconds, are put together: each takes longer than told


async def catch_up(host: Host, client: Client, rng: Random) -> None:
    """Learn what this acceptor missed, again and again until cancelled.

    The only acceptor of a cluster asks itself: it may have lost a commit in a crash, and then that
    value would never expire.

    Args:
        host: the acceptor.
        client: its client.
        rng: the source of jitter.
    """
    learner = Learner(host, client)
    async with trio.open_nursery() as nursery:
        for step, what in (learner.notice, "probe the members"), (learner.learn, "catch up"):
            nursery.start_soon(repeat, step, CATCH_UP_PAUSE, what, logger, rng)


async def probe(client: Client) -> None:
    """Wait until a quorum has answered in the client's epoch, or in a later one.

    Raises:
        PaxosKVError: it has not, within the client's timeout.
    """
    await client.read("is anybody there?", MAX_VERSION)  # nobody ever writes it


class Learner:
    """Finds out what an acceptor missed, and tells it.

    Args:
        host: the acceptor.
        client: the client by which it asks the others.

    Attributes:
        due: when it is to go through all keys because it was away, on trio's clock.
    """

    def __init__(self, host: Host, client: Client) -> None:
        self.due = trio.current_time()
        self._host = host
        self._client = client
        self._after: str | None = None  # the key after which to go on; None: not under way
        self._began = -math.inf  # when it last began to go through all keys
        self._learned = 0  # versions learned since then
        self._is_routine = False  # whether it began without a reason, and so takes its time
        self._read_by = -math.inf  # when all that was read is read at the speed allowed
        self._commits: list[Commit] = []  # learned, but not given to the acceptor yet
        self._size = 0  # of these commits, in bytes

    @property
    def is_needed(self) -> bool:
        """Whether the acceptor is a member of a stable epoch. A change has its own way to learn."""
        standing = self._host.standing
        return standing.is_member and not standing.epoch.coming

    async def notice(self) -> None:
        """Watch whether the acceptor was stopped or cut off from the others, until cancelled.

        If it was, going through all keys is due. A connection may be lost without a sign, so this
        asks the others something every ``CATCH_UP_PAUSE``.
        """
        while True:
            began, told = trio.current_time(), time()
            await trio.sleep(CATCH_UP_PAUSE)
            asked = trio.current_time()
            # While the machine is suspended, only the time of day goes on.
            if max(asked - began, time() - told) > AWAY:
                self.due = asked  # it was stopped
            try:
                await probe(self._client)
                cut_off = trio.current_time() - asked > AWAY
            except PaxosKVError:
                cut_off = True
            if cut_off:  # or all others are slow, which may last: so not again too soon
                self.due = max(trio.current_time(), self._began + CATCH_UP_LEAST)

    async def learn(self) -> None:
        """Learn what is due. A key that cannot be looked up does not hold up the others."""
        failure = None
        for step in (self.learn_missed, self.learn_all):
            try:
                if self.is_needed:
                    await step()
            except StoreDamaged:
                raise
            except PaxosKVError as error:
                failure = error
        if failure is not None:
            raise failure

    async def learn_all(self) -> None:
        """Go through all keys if that is due. If it failed the last time, go on from there."""
        if self._is_due and (self._after is None or self._is_routine):
            self._begin(is_routine=False)
        elif self._after is None:
            if trio.current_time() < self._began + CATCH_UP_INTERVAL:
                return
            self._begin(is_routine=True)
        while self._after is not None:
            if not self.is_needed or (self._is_routine and self._is_due):
                return
            began = trio.current_time()
            page, after = await self._client.page("", self._after)
            size = await self._learn_page(page)
            await self._hand_over()
            self._after = after
            await self._pace(size * CATCH_UP_REST if self._is_routine else size, since=began)
            await self.learn_missed()
        took = trio.current_time() - self._began
        if self._learned:
            logger.info("caught up in %.1f s: versions learned: %d", took, self._learned)

    @property
    def _is_due(self) -> bool:
        """Whether there is a reason to go through all keys now."""
        now = trio.current_time()
        missed = self._host.acceptor.missed_unnamed and now >= self._began + CATCH_UP_LEAST
        return missed or now >= self.due

    def _begin(self, *, is_routine: bool) -> None:
        self._host.acceptor.missed_unnamed = False
        self._began, self.due = trio.current_time(), math.inf
        self._after, self._learned, self._is_routine = "", 0, is_routine

    async def _learn_page(self, page: Mapping[str, Latest | ProtocolError]) -> int:
        """Learn the latest versions of some keys, ``CATCH_UP_KEYS`` at a time.

        Returns:
            As how many bytes they count.
        """
        items = iter(page.items())
        size = 0

        async def learn_some(_: int) -> None:
            nonlocal size
            for key, latest in items:
                if isinstance(latest, ProtocolError):
                    logger.warning("cannot catch up on %r: %s", key, latest)
                    continue
                size += _OVERHEAD + _size(key, latest)
                await trio.lowlevel.checkpoint()  # others are served between look-ups on disk
                await self._learn(key, latest)

        await each_at_once(learn_some, range(CATCH_UP_KEYS))
        return size

    async def _pace(self, size: int, since: float = math.inf) -> None:
        """Wait until what was read is no more than the speed allows.

        Args:
            size: how many further bytes were read.
            since: when that began, on trio's clock, if it has taken a while.
        """
        now = trio.current_time()
        self._read_by = max(self._read_by, min(since, now)) + size / CATCH_UP_SPEED
        wait = self._read_by - now
        await trio.sleep(wait if wait > _SHORT else 0)

    async def learn_missed(self) -> None:
        """Look up the keys of commits for proposals that the acceptor had not voted for."""
        missed = self._host.acceptor.missed
        for key in list(missed):
            del missed[key]  # another commit may add it again while we look it up
            try:
                latest = await self._client.find(key)
                if latest is not None:
                    await self._learn(key, latest)
                    await self._hand_over()
                    await self._pace(_size(key, latest))
            except BaseException:
                missed[key] = None  # at worst, this is one more than MAX_MISSED_KEYS
                raise

    async def _learn(self, key: str, latest: Latest) -> None:
        """Learn the latest version of a key, and those before it that the acceptor missed."""
        if latest.ver <= self._host.known(key):
            return
        # The latest comes last: once the acceptor knows it, older ones are not looked up any more.
        for version in reversed(await self._missed(key, latest)):
            proposal = version.proposal
            self._commits.append(Commit(Instance(key, version.ver), proposal.id, proposal))
            self._size += _size(key, version)
            self._learned += 1
            if len(self._commits) >= CATCH_UP_BATCH or self._size >= MAX_BATCH_BYTES:
                await self._hand_over()

    async def _missed(self, key: str, latest: Latest) -> list[Latest]:
        """Return the versions above the latest one that the acceptor knows, newest first.

        The oldest are left out if all together take more than ``CATCH_UP_BYTES``.
        """
        known = self._host.known(key)
        versions = [latest]
        room = CATCH_UP_BYTES - _size(key, latest)
        while room > 0 and versions[-1].ver > known + 1:
            before = await self._client.find(key, below=versions[-1].ver)
            if before is None or before.ver <= known:
                break
            versions.append(before)
            room -= _size(key, before)
            await self._pace(_size(key, before))
        return versions

    async def _hand_over(self) -> None:
        """Give the acceptor the commits that were collected."""
        commits, self._commits, self._size = self._commits, [], 0
        try:
            if commits:
                await self._host.learn(commits)
        except ProtocolError:
            for commit in commits:  # one that is refused must not stop the others
                try:
                    await self._host.learn([commit])
                except ProtocolError as error:
                    logger.error("cannot learn %r: %s", commit.instance.key, error)  # noqa: TRY400


def _size(key: str, version: Latest) -> int:
    return 4 * len(key) + len(version.proposal.value or b"")
