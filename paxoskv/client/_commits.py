"""Commit notices: how a client tells the acceptors which proposals are chosen.

A notice is a hint (rule R8), so no call waits for it. It normally travels in the frame of the next
round. It gets a frame of its own only if no round begins within ``COMMIT_DELAY``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from ..limits import COMMIT_DELAY, COMMIT_PATIENCE, MAX_FRAME_REQUESTS, MAX_PENDING_COMMITS
from ..paxos.requests import Array
from ._asked import Frame
from .cluster import Cluster

LAST_CHANCE: Final = 0.04
"""How many seconds a slow acceptor gets to respond when an epoch ends or the client closes."""


class CommitNotices:
    """The commit notices that a client has not sent yet.

    Args:
        cluster: the acceptors.
        wake_by: makes sure that the client's timer fires by a given time.

    Attributes:
        due: when :meth:`flush` must be called, on trio's clock.
    """

    def __init__(self, cluster: Cluster, wake_by: Callable[[float], None]) -> None:
        self.due = math.inf
        self._cluster = cluster
        self._wake_by = wake_by
        self._frames: list[tuple[int, ...]] = []  # from the fast path; see `add_frame`
        self._commits: list[Array] = []  # from the slow path

    def add_frame(self, number: int, exceptions: Iterable[int]) -> None:
        """Announce that all proposals in a frame are chosen, except those at some indexes."""
        self._frames.append((number, *exceptions))
        self._schedule(COMMIT_DELAY)

    def add(self, commit: Array) -> None:
        """Announce one chosen proposal. If too many notices are queued, drop it (R8)."""
        if len(self._commits) < MAX_PENDING_COMMITS:
            self._commits.append(commit)
            self._schedule(COMMIT_DELAY)

    def _schedule(self, delay: float) -> None:
        self.due = min(self.due, trio.current_time() + delay)
        self._wake_by(self.due)

    def frame_with(self, requests: Sequence[Array]) -> Frame:
        """Return a frame with some requests, followed by as many notices as fit.

        The caller must send it to all acceptors.
        """
        room = MAX_FRAME_REQUESTS - len(requests)
        frame = self._cluster.frame([*requests, *self._commits[:room]], self._frames)
        del self._commits[:room]
        self._frames = []
        self.due = math.inf
        if self._commits:
            self._schedule(COMMIT_DELAY)
        return frame

    def expedite(self) -> None:
        """Send the notices when the timer next runs, without waiting for a round."""
        if self._frames or self._commits:
            self._schedule(0.0)

    @trio.lowlevel.enable_ki_protection
    def flush(self) -> None:
        """Write the notices to the sockets now, without waiting for a response."""
        if self._frames or self._commits:
            frame = self.frame_with([])
            for link in self._cluster.links.values():
                link.ask(frame)
                link.forget(frame)

    async def drain(self) -> None:
        """Send all notices, and wait up to ``COMMIT_PATIENCE`` for the acknowledgements."""
        with trio.move_on_after(COMMIT_PATIENCE):
            while self._frames or self._commits:
                frame = self.frame_with([])
                sent = [(link, link.ask(frame)) for link in self._cluster.links.values()]
                soon = trio.current_time() + LAST_CHANCE
                for link, asked in sent:
                    if link.up:  # an acceptor that was slow may have recovered
                        with trio.move_on_at(math.inf if link.prompt else soon):
                            await asked.answered.wait()
