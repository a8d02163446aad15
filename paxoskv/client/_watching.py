"""Waiting for news, for one client: newer versions of a key, or changes of keys with a prefix.

All acceptors are asked to tell, and the first that does is enough, for it tells only what is
chosen. A call that waits for that costs no task, and no alarm.

Meanwhile one task looks now and then for itself. So the client notices when there is no quorum, and
also finds what no acceptor was told of, because the writer was lost.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Final
from weakref import WeakValueDictionary

import trio

from ..errors import PaxosKVError, Unavailable
from ..limits import MAX_ROUND_CALLS, MAX_VERSION, WATCH_PAUSE
from ..paxos.messages import END, AcceptorId, Changes, Proposal, Reply, Told
from ..paxos.operation import Known, in_short
from ..paxos.requests import FIND, FOLLOW, FORGET, WATCH, Array
from ._rounds import UNFINISHED, Call, Rounds
from .cluster import Cluster
from .link import Asked, Link

_GATHER: Final = 0.002
"""So many seconds after one acceptor, the others mostly have told of the same changes."""


class Watching:
    """Waits for news.

    Every call may raise :class:`Unavailable`, if there is no quorum, and what
    :meth:`.Rounds.check_open` raises.

    Args:
        cluster: the acceptors.
        rounds: carries the looks.
        timeout: for how many seconds there may be no quorum.
        nursery: where the task runs that looks.
    """

    def __init__(
        self, cluster: Cluster, rounds: Rounds, timeout: float, nursery: trio.Nursery
    ) -> None:
        self._cluster = cluster
        self._rounds = rounds
        self._pause = min(timeout / 3, WATCH_PAUSE)  # between two looks
        self._patience = timeout - self._pause  # how long a look may take
        self._nursery = nursery
        self._waits: dict[_Wait, None] = {}  # the one that was looked after last comes last
        self._links = cluster.links  # to those that were asked
        # Calls that wait for the same news share a question, as all do that wait for one lock.
        self._shared: WeakValueDictionary[tuple[str, int], _Wait] = WeakValueDictionary()
        self._looking = False  # whether the task runs

    async def newer(self, key: str, ver: int) -> Known:
        """Wait until a version above ``ver`` is chosen, and return the highest that is told."""
        while True:
            wait = self._shared.get((key, ver))
            if wait is None or wait.told.is_set() or not wait.calls:
                wait = _Wait(self._cluster, lambda _: (WATCH, key, ver), key, ver)
                self._shared[key, ver] = wait
            await self._wait(f"watch {key!r}", wait)
            news = wait.found
            for reply in wait.replies.values():
                match reply:
                    case Told(latest, Proposal() as proposal) if news is None or latest > news[0]:
                        news = in_short(latest, proposal)
            if news is not None:
                return news
            if not wait.turned_away:
                await trio.sleep(self._pause)  # an acceptor has no room for the watch

    async def changes(
        self, prefix: str, places: Mapping[AcceptorId, tuple[bytes, int]]
    ) -> dict[AcceptorId, Changes]:
        """Wait until acceptors tell which keys have changed.

        Args:
            prefix: what the keys begin with.
            places: up to where the feeds of acceptors were read: see :class:`.Follow`.

        Returns:
            What some acceptors have told.
        """

        def question(acceptor: AcceptorId) -> Array:
            return FOLLOW, prefix, *places.get(acceptor, (b"", 0))

        if not self._cluster.links:  # any call waits until they are known, or says why they are not
            request = FIND, prefix or "any", END, MAX_VERSION
            deadline = trio.current_time() + self._pause + self._patience
            await self._rounds.perform(Call("watch_prefix", request, None, deadline, writes=False))
        while True:
            # Nothing is newer than the highest version, so a look only shows whether all is well.
            wait = _Wait(self._cluster, question, prefix or "any", MAX_VERSION)
            await self._wait(f"watch_prefix {prefix!r}", wait, _GATHER)
            replies = wait.replies.items()
            news = {
                who: each for who, each in replies if isinstance(each, Changes) and each.items != ()
            }
            if news:
                return news
            if not wait.turned_away:
                await trio.sleep(self._pause)  # an acceptor has no room for the watch

    async def _wait(self, what: str, wait: _Wait, longer: float = 0.0) -> None:
        """Wait until an acceptor has answered, or a look has found something.

        Args:
            what: what error messages call this.
            wait: what to wait for.
            longer: for how many seconds to wait for further answers.
        """
        self._waits[wait] = None
        wait.calls += 1
        if not self._looking:
            self._looking = True
            self._nursery.start_soon(self._look_after)
        try:
            await wait.told.wait()
            if longer and not wait.failed:
                await trio.sleep(longer)
        finally:
            wait.calls -= 1
            if not wait.calls:
                del self._waits[wait]
                wait.end()
        if wait.found is None and not wait.replies and not wait.turned_away:
            self._rounds.check_open()
            raise self._rounds.too_late(what, "a quorum")

    def links_changed(self) -> None:
        """Ask new members, too. The others may still answer: what is chosen is so in any epoch."""
        if self._links is not self._cluster.links:
            self._links = self._cluster.links
            for wait in self._waits:
                wait.ask()

    def end(self) -> None:
        """End all calls, for they wait in vain."""
        for wait in self._waits:
            wait.fail()

    # --- looking ---------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _look_after(self) -> None:
        """Look now and then after those who wait: after as many as fit into a round."""
        while self._waits:
            await trio.sleep(self._pause)
            async with trio.open_nursery() as nursery:
                for wait in [*islice(self._waits, MAX_ROUND_CALLS)]:
                    del self._waits[wait]
                    self._waits[wait] = None
                    nursery.start_soon(self._look, wait)
        self._looking = False

    @trio.lowlevel.enable_ki_protection
    async def _look(self, wait: _Wait) -> None:
        """Look whether a quorum knows a newer version.

        A version that is not decided is finished only if the look before has found one, too. Mostly
        its writer is about to do that.
        """
        request = FIND, wait.key, END, wait.ver
        deadline = trio.current_time() + self._patience
        call = Call("watch", request, None, deadline, writes=wait.unfinished)
        try:
            done = await self._rounds.perform(call)
        except Unavailable:
            self.end()
            return
        except (PaxosKVError, trio.ClosedResourceError):
            wait.fail()
            return
        wait.unfinished = done is UNFINISHED
        if done is not None and done.result is not None and done.result.ver > wait.ver:
            wait.found = in_short(*done.result)
            wait.told.set()


class _Wait:
    """Questions to acceptors, which each answers when it has news.

    Args:
        cluster: the acceptors.
        question: returns the question for each.
        key: the key to look at meanwhile.
        ver: its version that is known.

    Attributes:
        key, ver: the arguments.
        calls: how many calls wait for this.
        told: is set once one of them has answered, or the wait has ended otherwise.
        found: a newer version that a look has found.
        unfinished: whether the last look has found a version that is not decided.
        failed: whether there is nothing more to wait for.
    """

    __slots__ = (
        "__weakref__",
        "_asked",
        "_cluster",
        "_question",
        "calls",
        "failed",
        "found",
        "key",
        "told",
        "unfinished",
        "ver",
    )

    def __init__(
        self, cluster: Cluster, question: Callable[[AcceptorId], Array], key: str, ver: int
    ) -> None:
        self.key = key
        self.ver = ver
        self.calls = 0
        self.told = trio.Event()
        self.found: Known | None = None
        self.unfinished = self.failed = False
        self._cluster = cluster
        self._question = question
        self._asked: dict[AcceptorId, tuple[Link, Asked]] = {}
        self.ask()

    def ask(self) -> None:
        """Ask the members that were not asked yet."""
        for acceptor, link in self._cluster.links.items():
            if acceptor not in self._asked:
                asked = link.ask(self._cluster.frame([self._question(acceptor)]), waits=True)
                asked.answered = self.told
                self._asked[acceptor] = link, asked

    @property
    def turned_away(self) -> bool:
        """Whether a question came to an acceptor after the end of its epoch."""
        return any(asked.turned_away for _, asked in self._asked.values())

    @property
    def replies(self) -> dict[AcceptorId, Reply]:
        """What acceptors have replied so far."""
        return {who: asked.replies[0] for who, (_, asked) in self._asked.items() if asked.replies}

    def fail(self) -> None:
        """End the wait without news."""
        self.failed = True
        self.told.set()

    def end(self) -> None:
        """Wait for no further answer.

        If one has come, the others will soon come by themselves. Otherwise this tells the acceptors
        that nobody waits.
        """
        gone = not self.replies
        for link, asked in self._asked.values():
            link.forget(asked.frame)
            if gone:
                self._cluster.ask_once(link, (FORGET, asked.frame.number))
