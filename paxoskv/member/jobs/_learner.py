"""Learns chosen versions for an acceptor that has missed them.

Only chosen entries are transferred, never votes or promises. The cheap way is to *fetch* them from
one member: a version that a member knows to be chosen needs no quorum (rule R8). The acceptor
*looks up* all other keys as any client does, which finishes a version that may be chosen (rule R6).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Final, TypeAlias

import trio

from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_BATCH_BYTES, MAX_PAGE_KEYS, MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.messages import NO_TOP, Commit, Fetch, Fetched, Instance
from paxoskv.paxos.operation import Latest

from ._retry import skip_if_corrupt

CATCH_UP_SPEED: Final = 8 * MIB
"""The rate at which catch-up reads from the other members, in bytes per second."""

CATCH_UP_BATCH: Final = 64
"""The most versions that catch-up learns in one step, so that the acceptor serves clients in
between. A step also ends at ``MAX_BATCH_BYTES``."""

CATCH_UP_BYTES: Final = 8 * MIB
"""Approximately how much catch-up reads of one key, from the newest version down."""

CATCH_UP_KEYS: Final = 8
"""How many keys catch-up reads at a time; four times as many while the values are small."""

logger: Final = logging.getLogger("paxoskv.acceptor.catchup")

_Ask: TypeAlias = Callable[[Fetch], Awaitable[object]]

_KEY_OVERHEAD: Final = 1024  # a key takes about as much time as this many bytes of a value
_FETCH_OVERHEAD: Final = 256  # the same for a version that is fetched
_SLOW_FETCH: Final = 0.1  # seconds; about the CPU time for looking up a page of keys instead
_MIN_SLEEP: Final = 0.005  # seconds; shorter sleeps overshoot, so they are combined
_SMALL_KEYS: Final = 4 * CATCH_UP_KEYS  # how many keys are read at a time while values are small


class Learner:
    """Reads the versions that an acceptor lacks, at a limited rate, and commits them there.

    Attributes:
        learned: how many versions it has learned. The caller may reset this.
    """

    def __init__(self, host: Host, client: Client) -> None:
        self.learned = 0
        self._host = host
        self._client = client
        self._paced_until = -math.inf  # the rate limit allows no further read before this time
        self._commits: list[Commit] = []  # read, but not committed yet
        self._size = 0  # of these commits, in bytes

    async def fetch(self, tops: Mapping[str, int], ask: _Ask) -> None:
        """Learn missed versions from one member. Keys that stay behind need :meth:`learn_keys`.

        Catch-up never returns for a version below the latest that the acceptor knows. So each key
        is learned in ascending order, and only up to the first version that the member lacks.

        Args:
            tops: for each key, the highest version to ask for.
            ask: returns the member's reply to a request, or None.
        """
        if await self._fetch(tops, ask, is_alone=True):
            # Look-ups would get each value from every member, so overlap several fetches instead.
            left = [*self._host.missing(tops).items()]
            shares = [dict(left[at::CATCH_UP_KEYS]) for at in range(CATCH_UP_KEYS)]
            await map_concurrently(partial(self._fetch, ask=ask, is_alone=False), shares)

    async def _fetch(self, tops: Mapping[str, int], ask: _Ask, *, is_alone: bool) -> bool:
        """Fetch one reply after another. A fetch that ``is_alone`` ends after a slow one.

        Any other skips the oldest versions of a key with large values: see ``CATCH_UP_BYTES``.

        Returns:
            Whether it has ended so, and the size of the values explains the delay.
        """
        host, done_up_to = self._host, dict[str, float]()
        wanted = (
            Instance(key, ver)
            for key, top in tops.items()
            for ver in range(max(host.known(key), top - host.acceptor.keep) + 1, top + 1)
            if key not in done_up_to or ver > done_up_to[key]
        )
        asked: list[Instance] = []
        width = MAX_PAGE_KEYS if is_alone else 1
        while asked := [*asked, *islice(wanted, max(width - len(asked), 0))]:
            began, size = trio.current_time(), 0
            reply = await ask(Fetch((*asked,)))
            if not isinstance(reply, Fetched):
                break
            is_slow = is_alone and self._is_slow(reply, trio.current_time() - began)
            for (key, ver), copy in zip(asked, reply.items, strict=False):
                if copy is None:
                    done_up_to[key] = math.inf
                    continue
                # For each dropped version, the member sends its floor, which may be above the top.
                version = Latest(copy.ver, copy.proposal)
                size += (cost := _FETCH_OVERHEAD + _size(key, version))
                if ver > done_up_to.get(key, NO_TOP):
                    too_old = NO_TOP if is_alone else tops[key] - CATCH_UP_BYTES // cost
                    done_up_to[key] = max(copy.ver, too_old)
                    await self._add(key, version)
            await self._commit()
            await self.pace(size, since=began)
            if is_slow:
                return len(reply.items) < len(asked)
            width = width if is_alone else min(2 * len(reply.items), MAX_PAGE_KEYS)
            left_over = asked[len(reply.items) :]
            asked = [each for each in left_over if each.ver > done_up_to.get(each.key, NO_TOP)]
        return False

    def _is_slow(self, reply: Fetched, seconds: float) -> bool:
        """Return whether ``CATCH_UP_KEYS`` look-ups at a time would be faster than this fetch.

        They are if the member is much slower than a quorum, or if a few large values fill a reply.
        """
        rounds = len(reply.items) / CATCH_UP_KEYS
        return rounds < 1 or seconds > _SLOW_FETCH + rounds * self._client.latency.round_trip

    async def learn_keys(self, keys: Iterable[str]) -> None:
        """Look up some keys, and learn their latest versions."""
        remaining, width = iter(keys), CATCH_UP_KEYS
        while batch := [*islice(remaining, width)]:
            began = trio.current_time()
            found = zip(batch, await map_concurrently(self._find, batch), strict=True)
            page = {key: latest for key, latest in found if latest is not None}
            size = await self.learn_page(page, width)
            await self.pace(size, since=began)
            width = _SMALL_KEYS if size < MAX_BATCH_BYTES else CATCH_UP_KEYS

    async def _find(self, key: str) -> Latest | None:
        latest = None
        with skip_if_corrupt(self._client, logger, "catch up on", key):
            latest = await self._client.find(key)
        return latest

    async def learn_page(
        self, page: Mapping[str, Latest | ProtocolError], width: int = CATCH_UP_KEYS
    ) -> int:
        """Learn these latest versions and the missed ones below, for ``width`` keys at a time.

        Returns:
            The cost of the page in bytes, for :meth:`pace`.
        """
        items = iter(page.items())
        size = 0

        async def work(_: int) -> None:
            nonlocal size
            for key, latest in items:
                if isinstance(latest, ProtocolError):
                    logger.warning("cannot catch up on %r: %s", key, latest)
                    continue
                size += _KEY_OVERHEAD + _size(key, latest)
                await trio.lowlevel.checkpoint()  # clients are served between reads of the disk
                await self._learn(key, latest)

        await map_concurrently(work, range(width))
        await self._commit()
        return size

    async def learn_missed(self) -> None:
        """Look up the keys of commits for proposals that the acceptor had not voted for."""
        missed = self._host.acceptor.missed
        for _ in range(0, len(missed), CATCH_UP_KEYS):
            # Another commit may add a key again during its look-up.
            batch = {key: missed.pop(key) for key in [*islice(missed, CATCH_UP_KEYS)]}
            try:
                await self.learn_keys(batch)
            except BaseException:
                missed |= batch  # at worst, this is one batch more than MAX_MISSED_KEYS
                raise

    async def pace(self, size: int, since: float = math.inf) -> None:
        """Sleep as long as it takes to stay within ``CATCH_UP_SPEED``.

        Args:
            size: how many more bytes were read.
            since: when that read began, on trio's clock.
        """
        now = trio.current_time()
        self._paced_until = max(self._paced_until, min(since, now)) + size / CATCH_UP_SPEED
        wait = self._paced_until - now
        await trio.sleep(wait if wait > _MIN_SLEEP else 0)

    async def _learn(self, key: str, latest: Latest) -> None:
        """Learn the latest version of a key, and the earlier ones that the acceptor missed."""
        if latest.ver <= self._host.known(key):
            return
        # Commit the latest version last. Once the acceptor knows that one, an interrupted catch-up
        # would never return for the older ones.
        for version in reversed(await self._missed_versions(key, latest)):
            await self._add(key, version)

    async def _add(self, key: str, version: Latest) -> None:
        """Add a chosen version to the batch, and commit the batch if it is full."""
        proposal = version.proposal
        self._commits.append(Commit(Instance(key, version.ver), proposal.id, proposal))
        self._size += _size(key, version)
        self.learned += 1
        if len(self._commits) >= CATCH_UP_BATCH or self._size >= MAX_BATCH_BYTES:
            await self._commit()

    async def _missed_versions(self, key: str, latest: Latest) -> list[Latest]:
        """Return the versions above the latest one that the acceptor knows, newest first.

        The oldest are left out if all together take more than ``CATCH_UP_BYTES``.
        """
        known = self._host.known(key)
        versions = [latest]
        room = CATCH_UP_BYTES - _size(key, latest)
        while room > 0 and versions[-1].ver > known + 1:
            before = None
            with skip_if_corrupt(self._client, logger, "catch up on", key):
                before = await self._client.find(key, below=versions[-1].ver)
            if before is None or before.ver <= known:
                break
            versions.append(before)
            room -= _size(key, before)
            await self.pace(_size(key, before))
        return versions

    async def _commit(self) -> None:
        """Give the acceptor the commits that were collected, and wait for its disk."""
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
