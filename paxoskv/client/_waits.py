"""What a watch waits for, and the subscriptions that it has at the acceptors meanwhile."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial

import trio

from ..limits import MAX_VERSION
from ..paxos.messages import AcceptorId, Changes, LatestChosen, Reply
from ..paxos.operation import VERSION, Known, to_known
from ..paxos.requests import FOLLOW, WATCH, Array
from ._subscriptions import Subscription
from .cluster import Cluster
from .link import Link


class Wait:
    """Something that calls wait for as long as a quorum answers. This one asks no acceptor.

    Args:
        key: the key to look at meanwhile.
        ver: its version that is known. With the default, a look only shows whether all is well.

    Attributes:
        key, ver: the arguments.
        calls: how many calls wait for this.
        over: is set when they may go on.
        failed: whether it is over because there is nothing more to wait for.
        found: the highest version above ``ver`` that was heard of.
        unfinished: whether the last look has found a version that is not decided.
    """

    __slots__ = ("calls", "failed", "found", "key", "over", "unfinished", "ver")

    def __init__(self, key: str, ver: int = MAX_VERSION) -> None:
        self.key = key
        self.ver = ver
        self.calls = 0
        self.over = trio.Event()
        self.found: Known | None = None
        self.unfinished = self.failed = False

    def begin(self) -> None:
        """Take note that the first call waits."""

    def ask(self) -> None:
        """Ask the members that have no question, while calls wait."""

    def end(self) -> None:
        """Take note that no call waits any more."""

    def find(self, newer: Known) -> None:
        """End the wait with a newer version."""
        if self.found is None or newer[VERSION] > self.found[VERSION]:
            self.found = newer
        self.over.set()

    def fail(self) -> None:
        """End the wait without news, unless it is over."""
        if not self.over.is_set():
            self.failed = True
            self.over.set()


class _Subscribing(Wait, ABC):
    """A wait with a subscription at each member. It is over when one of them has news."""

    __slots__ = ("_cluster", "_open", "_told")

    def __init__(self, cluster: Cluster, key: str, ver: int = MAX_VERSION) -> None:
        super().__init__(key, ver)
        self._cluster = cluster
        self._open: dict[AcceptorId, tuple[Link, Subscription]] = {}  # those without an answer
        self._told = False  # whether an acceptor has ended the wait, as the others soon would

    @abstractmethod
    def _question(self, acceptor: AcceptorId) -> Array:
        """Return what to ask an acceptor."""

    @abstractmethod
    def _take(self, acceptor: AcceptorId, reply: Reply) -> bool:
        """Take the reply of an acceptor, and return whether it has news."""

    def begin(self) -> None:
        self._told = False
        for link, subscription in self._open.values():
            link.subscribe(subscription)
        self.ask()

    def ask(self) -> None:
        for acceptor in self._cluster.links:
            if acceptor not in self._open:
                self._ask(acceptor)

    def _ask(self, acceptor: AcceptorId) -> None:
        link = self._cluster.links.get(acceptor)
        if link is not None and self.calls and not self.over.is_set():
            frame = self._cluster.frame([self._question(acceptor)])
            subscription = Subscription(frame, partial(self._on_answer, acceptor))
            self._open[acceptor] = link, subscription
            link.subscribe(subscription)

    def _on_answer(self, acceptor: AcceptorId, subscription: Subscription) -> None:
        if self._open.pop(acceptor, None) is None:
            return  # a former member
        if not subscription.turned_away and self._take(acceptor, subscription.replies[0]):
            self._told = True
            self.over.set()
        elif subscription.turned_away or subscription.forgotten:
            self._ask(acceptor)
        # Otherwise the acceptor has no room. It is asked again with the next look.

    def end(self) -> None:
        for acceptor, (link, subscription) in [*self._open.items()]:
            link.unsubscribe(subscription, expected=self._told)
            if acceptor not in self._cluster.links:
                del self._open[acceptor]


class KeyWait(_Subscribing):
    """A wait for a version of a key above ``ver``. It is ``found`` in the end."""

    __slots__ = ()

    def _question(self, acceptor: AcceptorId) -> Array:
        return WATCH, self.key, self.ver

    def _take(self, acceptor: AcceptorId, reply: Reply) -> bool:
        assert isinstance(reply, LatestChosen)
        if reply.proposal is None or reply.ver <= self.ver:
            return False
        self.find(to_known(reply.ver, reply.proposal))
        return True


class FeedWait(_Subscribing):
    """A wait for changes in the feeds of the acceptors, which is used again and again.

    An answer that comes after a call has ended counts for the next one. So each feed is read at the
    pace of its own acceptor, and a distant one is not outrun by a near one.

    Args:
        cluster: the acceptors.
        prefix: what the keys begin with.

    Attributes:
        prefix: the argument.
        offsets: up to where the feeds were read: see :class:`.Follow`.
        changes: what acceptors have told since :meth:`take`.
    """

    __slots__ = ("changes", "offsets", "prefix")

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        super().__init__(cluster, prefix or "any")
        self.prefix = prefix
        self.offsets: dict[AcceptorId, tuple[bytes, int]] = {}
        self.changes: dict[AcceptorId, Changes] = {}

    def reset(self) -> None:
        """Get ready for the next call."""
        self.over = trio.Event()
        self.failed = False

    def take(self) -> dict[AcceptorId, Changes]:
        """Return the changes, and go on behind them."""
        changes, self.changes = self.changes, {}
        for acceptor, (incarnation, offset, _) in changes.items():
            self.offsets[acceptor] = incarnation, offset
        return changes

    def _question(self, acceptor: AcceptorId) -> Array:
        return FOLLOW, self.prefix, *self.offsets.get(acceptor, (b"", 0))

    def _take(self, acceptor: AcceptorId, reply: Reply) -> bool:
        assert isinstance(reply, Changes)
        if reply.items == ():
            self.offsets[acceptor] = reply.incarnation, reply.offset
            return False
        self.changes[acceptor] = reply
        return True
