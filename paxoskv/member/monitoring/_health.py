"""Whether an acceptor is ready: it is a filled member, its disk works, and it reaches a quorum.

An open connection proves nothing, because the process at its other end may be stopped. So the
acceptor sends every other member a read once a second, and counts only those that answer.
"""

from __future__ import annotations

import math
import shutil
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, NoReturn, Protocol

import trio

from paxoskv._base.joining import JoinProgress, Phase
from paxoskv._primitives.advice import REPLACE_MEMBER
from paxoskv.client.client import Client
from paxoskv.client.links.cluster import Cluster
from paxoskv.errors import StoreError
from paxoskv.limits import MAX_VERSION, MIN_FREE_BYTES
from paxoskv.member.acceptor.host import NOT_FILLED, Host
from paxoskv.net.tls import Certificates
from paxoskv.paxos.messages import AcceptorId
from paxoskv.paxos.requests import READ
from paxoskv.wire.messages import Readiness

PROBE_INTERVAL: Final = 1.0
"""Seconds between two probes of each member, and of the acceptor's own disk."""

PROBE_TIMEOUT: Final = 3.0
"""How many seconds a member, or the disk, counts as working after it last answered."""

_PROBE: Final = READ, "is anybody there?", MAX_VERSION  # nobody ever writes it


class Space(NamedTuple):
    """The size of a file system, and how much of it is free, in bytes."""

    total: int
    free: int


class Joining(Protocol):
    """The progress of an acceptor that joins its cluster by itself, under ``paxoskv start``.

    Attributes:
        count: how many members it has replaced since its process started.
    """

    count: int

    def problem(self) -> str | None:
        """Return why the acceptor is not ready although its epoch lists it, or None."""


class Health:
    """The health of one acceptor. Reading it never waits for the network.

    Args:
        directory: its data directory; None: it keeps everything in memory.
        certificates: its certificates; None: it serves without TLS.
        joining: see :class:`Joining`; None under ``paxoskv serve``.

    Attributes:
        joining: the argument.
    """

    def __init__(
        self,
        host: Host,
        directory: Path | None,
        certificates: Certificates | None = None,
        joining: Joining | None = None,
    ) -> None:
        self.joining = joining
        self._host = host
        self._directory = directory
        self._certificates = certificates
        self._cluster: Cluster | None = None  # while the probes run
        self._synced = -math.inf  # when the probe of the disk last succeeded

    async def probe(self, host: Host, client: Client, _: Random) -> NoReturn:
        """Probe the members and the disk until cancelled. This is a :class:`.Background` job."""
        cluster = self._cluster = client.cluster
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._probe_disk)
                while True:
                    for acceptor, link in cluster.links.items():
                        if acceptor != host.identity.acceptor:
                            cluster.ask_once(link, _PROBE)  # the answer sets `link.served`
                    await trio.sleep(PROBE_INTERVAL)
        finally:
            self._cluster = None

    async def _probe_disk(self) -> NoReturn:
        """Keep waiting for the disk to sync. A hung disk raises no error; only this shows it."""
        while True:
            with suppress(StoreError):
                await self._host.durable()
                self._synced = trio.current_time()
            await trio.sleep(PROBE_INTERVAL)

    def readiness(self) -> Readiness:
        """Return :meth:`problem`. While the acceptor is joining, add how far it has got."""
        problem, progress = self.problem(), self.join_progress()
        if problem and progress:
            return Readiness(f"{problem}; {progress}", progress)
        return Readiness(problem or "")

    def explain(self) -> str | None:
        """Return the text of :meth:`readiness`, or None if the acceptor is ready."""
        return self.readiness().problem or None

    def join_progress(self) -> JoinProgress | None:
        """Return how far the acceptor has got with joining, or None if it is not joining."""
        # The state on disk decides the phase: the process may have restarted, or `paxoskv members`
        # may be making the change.
        membership, latest = self._host.membership, self._host.hooks.join.progress
        if membership.is_joining and not membership.is_member:
            return latest or JoinProgress(Phase.WAITING)
        if membership.is_removed or (self._host.is_filled and not membership.is_joining):
            return None
        phase = Phase.RECONFIGURING if membership.is_joining else Phase.FILLING
        return latest if latest and latest.phase is phase else JoinProgress(phase)

    def problem(self) -> str | None:
        """Return why the acceptor is not ready, or None if it is."""
        membership, space = self._host.membership, self.space()
        if not membership.is_member:
            return "it was removed" if membership.is_removed else "it is not a member yet"
        if self._host.scrub_record.is_damaged:
            return f"its store is damaged; check the disk, and {REPLACE_MEMBER}"
        # Open connections outlive a certificate, so the probes would not notice.
        if self._certificates and (expired := self._certificates.expired()):
            return f"its {expired} has expired"
        if space is not None and space.free < MIN_FREE_BYTES:
            return "its disk is full"
        if self._host.is_refusing:
            return "its disk is full, too slow or failing; its log says which"
        if self._cluster is None or not self._host.gate.is_open:
            return self._host.gate.problem or "it is starting"
        # The probes' client may learn of this acceptor's removal before the acceptor does. It would
        # then find a quorum among the remaining members, and report the acceptor as ready.
        epoch, me = self._cluster.epoch, self._host.identity.acceptor
        if epoch.number > membership.epoch.number and me not in epoch.all_members:
            return "it was removed"
        if not self.serves():
            return "its disk does not respond"
        reachable, quorums = self.reachable(), self._cluster.quorums
        if not quorums.reached(reachable):
            needed = quorums.needed(reachable)
            return f"it reaches {len(reachable)} of {quorums.n} members, and a quorum is {needed}"
        if self.joining and (problem := self.joining.problem()):
            return problem
        # Both lists need a majority, so the cluster may not survive the restart of any member.
        if self._host.is_reconfiguring():
            return "a change of the members is not finished"
        return None if self._host.is_filled else NOT_FILLED

    def serves(self) -> bool:
        """Return whether the acceptor answers requests."""
        return not self._host.is_refusing and _is_recent(self._synced)

    def reachable(self) -> list[AcceptorId]:
        """Return the members that answer. This acceptor is among them if it is a working member."""
        links = {} if self._cluster is None else self._cluster.links
        me = self._host.identity.acceptor
        return [
            acceptor
            for acceptor, link in links.items()
            if (self.serves() if acceptor == me else link.up and _is_recent(link.served))
        ]

    def space(self) -> Space | None:
        """Return the space on the acceptor's file system; None: it has none, or that is unknown."""
        if self._directory is None:
            return None
        try:
            total, _, free = shutil.disk_usage(self._directory)
        except OSError:
            return None
        return Space(total, free) if total else None  # some file systems report only zeros


def _is_recent(moment: float) -> bool:
    return trio.current_time() - moment < PROBE_TIMEOUT
