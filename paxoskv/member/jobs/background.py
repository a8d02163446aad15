"""The jobs that an acceptor runs as a client of its own cluster: catch-up, settling and expiry.

These jobs share one long-lived client, which is pinned to the acceptor's cluster. So even if a
different server answers at a member's address, the acceptor never reads from, learns from or writes
to another cluster (rule R10). And while the connections stay open, the jobs need no DNS.

A failed job does not stop the acceptor, unless the error is in ``FATAL``: see :func:`.repeat`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Final, NoReturn, TypeAlias

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv.client.client import Client, open_client
from paxoskv.client.links.idle import IdleTimeout
from paxoskv.limits import CATCH_UP_CHECK_INTERVAL, DEFAULT_TIMEOUT
from paxoskv.member.acceptor.host import Host
from paxoskv.net.tls import ClientHandshake

from ._retry import FAILURES, repeat
from .abandoned import finish_abandoned
from .catchup import catch_up, probe
from .expiry import expire
from .peers import report_addresses, report_peers
from .scrubbing import scrub
from .settling import settle
from .thawing import thaw

logger: Final = BackgroundLogger("paxoskv.acceptor.background")

Job: TypeAlias = Callable[[Host, Client, Random], Awaitable[object]]
"""A background job. It runs until cancelled, and reaches the cluster through the given client."""

JOBS: Final[tuple[Job, ...]] = (
    catch_up,
    settle,
    expire,
    report_peers,
    report_addresses,
    scrub,
    finish_abandoned,
)


class Background:
    """The background work of one acceptor.

    Args:
        jobs: the jobs to run, in addition to :func:`.thaw` and to tracking the current epoch.
        rng: the source of jitter; a test may seed it.
        encrypt: encrypts connections to the members; None means no encryption.

    Attributes:
        removed: set once the acceptor has been removed and a quorum of the members knows that.
            Until then the acceptor must keep running: if only removed acceptors know that the
            reconfiguration is complete, the remaining members would wait for them forever.
    """

    def __init__(
        self,
        host: Host,
        jobs: Sequence[Job] = JOBS,
        rng: Random | None = None,
        *,
        encrypt: ClientHandshake | None = None,
    ) -> None:
        self.removed = trio.Event()
        self._host = host
        self._jobs = jobs
        self._rng = rng or Random()  # noqa: S311 - jitter
        self._encrypt = encrypt

    async def run(self) -> NoReturn:
        """Run the jobs until cancelled. If the client itself fails, a new client replaces it.

        Raises:
            StoreDamaged, AssertionError, MemoryError: see ``FATAL``. The error comes in an
                exception group.
        """
        FAILURES.set(self._host.counters.failures)
        await repeat(
            self._run_jobs, CATCH_UP_CHECK_INTERVAL, "work with the members", logger, self._rng
        )

    async def _run_jobs(self) -> None:
        host, rng = self._host, self._rng
        pinned = host.identity.cluster, host.membership.epoch
        timeout = IdleTimeout(DEFAULT_TIMEOUT)
        async with (
            open_client(
                host.addresses, timeout, rng, encrypt=self._encrypt, pinned=pinned
            ) as client,
            trio.open_nursery() as nursery,
        ):
            # During a reconfiguration, let application clients connect first.
            client.cluster.connect_delay = CATCH_UP_CHECK_INTERVAL
            client.cluster.advice = ""  # no option sets a member's timeout
            client.show_intents()
            client.cluster.points.is_witness = False
            for job in (*self._jobs, thaw):
                nursery.start_soon(job, host, client, rng)
            step = partial(self._share_epochs, client)
            await repeat(step, CATCH_UP_CHECK_INTERVAL, "follow the change of members", logger, rng)

    async def _share_epochs(self, client: Client) -> None:
        """Bring the acceptor and its client to the latest epoch that either of them knows."""
        host, cluster = self._host, client.cluster
        cluster.enter(cluster.id, host.membership.epoch)
        if cluster.epoch.number > host.membership.epoch.number:
            await host.room()
            host.enter(cluster.epoch)
        if host.membership.is_removed and not self.removed.is_set():
            await probe(client)
            self.removed.set()
