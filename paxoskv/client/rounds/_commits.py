"""Commit notices: how a client tells the acceptors which proposals are chosen.

A notice is a hint (rule R8), so no call waits for it. But watchers see a write only with its
notice, and a frame for each notice would almost double the frames. So a notice waits for a frame
that leaves anyway, unless somebody probably needs it now. These are all the reasons why a notice
leaves, each with the method of :class:`CommitNotices` that is told of it:

======================== ==========================================================================
``frame_with``           the next round begins. This is the usual way
``on_timer``             no round has begun within ``COMMIT_DELAY``
``on_idle``              the write was *isolated*, the first after a pause: no next round is likely
``on_lease_changed``     the write may hand a lock to a waiter, and the process may exit right away
``on_coordinator_lost``  the next coordinator of a write turn must know the latest version
``drain``                the client closes
======================== ==========================================================================

A write in a turn (:mod:`.turns`) is committed at the key's coordinator by the turn's Pass, and the
coordinator tells watchers and the next writer. So its notice for the other acceptors can wait:

======================== ==========================================================================
``on_turn``              the write does not count as isolated
``on_pass_acknowledged`` the client has queued again, so the notice waits for its next turn
======================== ==========================================================================

A writer that is cut off sends no notice, so no acceptor could later tell it that it has won. If a
look-up finds a version chosen, and a voter does not know that, this client therefore sends the
notice, once it writes that key itself (``hold`` and ``on_write``). So a mere reader still writes
nothing. That another acceptor knows is not enough: it may have counted the votes in a catch-up.

A frame with only notices is one-way: the acceptors do not respond, so the client is not woken.
If the connection breaks just then, the link sends that frame again (:meth:`.Link.notify`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from paxoskv._base.rights import Rights
from paxoskv.client.links.cluster import Cluster
from paxoskv.client.links.pending import Frame
from paxoskv.limits import (
    COMMIT_DELAY,
    COMMIT_TIMEOUT,
    MAX_FRAME_REQUESTS,
    MAX_PENDING_COMMITS,
    QUEUED_COMMIT_DELAY,
)
from paxoskv.paxos.messages import Commit
from paxoskv.paxos.requests import Array
from paxoskv.wire.access import allows
from paxoskv.wire.codec import to_array

LAST_CHANCE: Final = 0.04
"""How many seconds a slow acceptor gets to respond when an epoch ends or the client closes."""

ISOLATED_AFTER: Final = 10 * COMMIT_DELAY
"""A write is isolated if the client has written nothing for this many seconds before it. So the
notices that are not held back cost at most ten frames a second."""


class CommitNotices:
    """The commit notices that a client has not sent yet.

    Args:
        due_changed: called when :attr:`due` has changed outside a round.

    Attributes:
        due: when :meth:`on_timer` must be called, on trio's clock; infinite if no notice waits.
        is_isolated: whether the notices are those of an isolated write.
        held: the commits of :meth:`hold`, by key.
    """

    def __init__(self, cluster: Cluster, due_changed: Callable[[], None]) -> None:
        self.due = math.inf
        self.is_isolated = False
        self.held: dict[str, Commit] = {}
        self._last_write = math.inf  # the first write is often followed by more, or by the close
        self._sent_early = -math.inf  # when notices were last sent before they were due
        self._cluster = cluster
        self._due_changed = due_changed
        self._frames: list[tuple[int, ...]] = []  # from the fast path; see `add_frame`
        self._commits: list[Array] = []  # from the slow path
        self._only_key: str | None = None  # set if all notices are about the same key

    def add_frame(self, key: str | None, number: int, exceptions: Iterable[int]) -> None:
        """Announce that the proposals in a frame are chosen.

        Args:
            key: their key, or None if there are several.
            number: the number of the frame.
            exceptions: the indexes of the requests to which this does not apply.
        """
        self._schedule(key)
        self._frames.append((number, *exceptions))

    def add(self, key: str, commit: Array) -> None:
        """Announce one chosen proposal. If too many notices are queued, drop it (R8)."""
        if len(self._commits) < MAX_PENDING_COMMITS:
            self._schedule(key)
            self._commits.append(commit)

    def hold(self, commit: Commit) -> None:
        """Keep the commit of another writer until :meth:`on_write`. The oldest gives way (R8)."""
        if len(self.held) >= MAX_PENDING_COMMITS:
            del self.held[next(iter(self.held))]
        self.held[commit.instance.key] = commit

    def on_write(self, key: str) -> None:
        """Announce the held commit of a key, because the client is about to write that key."""
        self.add(key, to_array(self.held.pop(key), self._cluster.me))

    def restrict(self, rights: Rights) -> None:
        """Drop the notices that the client may no longer send (R8)."""
        self._commits = [each for each in self._commits if allows(rights, each)]
        if self.is_empty:
            self.due = math.inf

    def _schedule(self, key: str | None) -> None:
        self._only_key = key if self.due == math.inf or key == self._only_key else None
        now = trio.current_time()
        self.due = min(self.due, now + COMMIT_DELAY)
        if now > self._last_write + ISOLATED_AFTER:
            self.is_isolated = True
        self._last_write = now

    @property
    def is_empty(self) -> bool:
        """Whether no notice waits to be sent."""
        return not (self._commits or self._frames)

    def frame_with(self, requests: Sequence[Array], *, one_way: bool = False) -> Frame:
        """Return a frame with some requests, followed by as many notices as fit.

        The caller must send it to all acceptors.
        """
        room = MAX_FRAME_REQUESTS - len(requests)
        requests = [*requests, *self._commits[:room]]
        frame = self._cluster.frame(requests, self._frames, one_way=one_way)
        del self._commits[:room]
        self._frames = []
        self.due, self._only_key, self.is_isolated = math.inf, None, False
        if self._commits:
            self._schedule(None)
        return frame

    def on_timer(self, now: float) -> None:
        """Send the notices if they have waited long enough."""
        if self.due <= now:
            self._flush()

    def on_idle(self) -> None:
        """Send the notices of an isolated write, because its caller has made no next call.

        The notices wait if an acceptor counts as slow. That acceptor can show that it has recovered
        only by answering a frame, and it may be ready for that when the notices are due.
        """
        links = self._cluster.links.values()
        if self.is_isolated and all(link.responsive for link in links if link.up):
            self._sent_early = trio.current_time()
            self._flush()

    def on_lease_changed(self) -> None:
        """Send the notices, because others may wait for the release of a lease."""
        if not self.is_empty:
            self._sent_early = trio.current_time()
        self._flush()

    def on_coordinator_lost(self) -> None:
        """Send the notices, because only the failed coordinator may have had the commit."""
        self._flush()

    def on_turn(self) -> None:
        """Do not count the next write as isolated: it has a turn, whose Pass commits it."""
        self._last_write = math.inf

    def on_pass_acknowledged(self, key: str) -> None:
        """Let the notices wait for the client's next turn, if they concern this key alone.

        The key's coordinator has acknowledged the commit, and tells watchers and the next writer.
        A watcher that cannot reach the coordinator may see the write ``QUEUED_COMMIT_DELAY`` later.
        Without this delay, a duel sends five frames per write instead of four.
        """
        if key == self._only_key:
            self.due = trio.current_time() + QUEUED_COMMIT_DELAY
            self._due_changed()

    @trio.lowlevel.enable_ki_protection
    def _flush(self) -> None:
        """Write the notices to the sockets now, without waiting for a response."""
        if not self.is_empty:
            links = [link for link in self._cluster.links.values() if link.up]
            frame = self.frame_with([], one_way=all(link.takes_one_way for link in links))
            for link in self._cluster.links.values():
                link.notify(frame)
            self._due_changed()

    async def drain(self) -> None:
        """Send all notices, and wait up to ``COMMIT_TIMEOUT`` for the acknowledgements."""
        # A notice that has just been sent one-way is acknowledged with the frame that follows it.
        is_in_transit = trio.current_time() < self._sent_early + COMMIT_DELAY
        with trio.move_on_after(COMMIT_TIMEOUT):
            while not self.is_empty or is_in_transit:
                is_in_transit = False
                frame = self.frame_with([])
                sent = [(link, link.ask(frame)) for link in self._cluster.links.values()]
                soon = trio.current_time() + LAST_CHANCE
                for link, pending in sent:
                    if link.up:  # an acceptor that was slow may have recovered
                        with trio.move_on_at(math.inf if link.responsive else soon):
                            await pending.answered.wait()
