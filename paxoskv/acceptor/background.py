"""What an acceptor does as a client of its own cluster: catch-up, settling and expiry.

All of it goes through one long-lived client, which is pinned to the acceptor's cluster. So whoever
else answers at a member's address, the acceptor never reads from, learns from or writes to another
cluster (rule R10). And while the members are connected, they need no name server.

No failure here stops the acceptor, except those in ``FATAL``: see :func:`.repeat`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Final, NoReturn, TypeAlias

import trio

from ..client.client import Client, open_client
from ..limits import CATCH_UP_CHECK_INTERVAL, DEFAULT_TIMEOUT
from ..wire.tls import Connect
from ._retry import FAILURES, repeat
from .catchup import catch_up, probe
from .expiry import expire
from .host import Host
from .peers import report_peers
from .scrubbing import scrub
from .settling import settle

logger: Final = logging.getLogger(__name__)

Job: TypeAlias = Callable[[Host, Client, Random], Awaitable[object]]
"""Works for an acceptor through its client, until cancelled."""

JOBS: Final[tuple[Job, ...]] = catch_up, settle, expire, report_peers, scrub


class Background:
    """The background work of one acceptor.

    Args:
        host: the acceptor.
        jobs: what to do, besides following the epochs.
        rng: the source of jitter; a test may seed it.
        encrypt: encrypts connections to the members; None: they are not encrypted.

    Attributes:
        removed: is set when the acceptor was removed, and a quorum of the members knows that.
            Until then it must stay: perhaps only removed acceptors have heard that the change is
            over, and the others would wait for them for ever.
    """

    def __init__(
        self,
        host: Host,
        jobs: Sequence[Job] = JOBS,
        rng: Random | None = None,
        *,
        encrypt: Connect | None = None,
    ) -> None:
        self.removed = trio.Event()
        self._host = host
        self._jobs = jobs
        self._rng = rng or Random()  # noqa: S311 - jitter
        self._encrypt = encrypt

    async def run(self) -> NoReturn:
        """Work until cancelled. If the client itself fails, a new one takes its place.

        Raises:
            StoreDamaged, AssertionError, MemoryError: see ``FATAL``. They come in an exception
                group.
        """
        FAILURES.set(self._host.counters.failures)
        await repeat(
            self._run_jobs, CATCH_UP_CHECK_INTERVAL, "work with the members", logger, self._rng
        )

    async def _run_jobs(self) -> None:
        host, rng = self._host, self._rng
        pinned = host.identity.cluster, host.membership.epoch
        async with (
            open_client(
                host.addresses, DEFAULT_TIMEOUT, rng, encrypt=self._encrypt, pinned=pinned
            ) as client,
            trio.open_nursery() as nursery,
        ):
            client.cluster.connect_delay = (
                CATCH_UP_CHECK_INTERVAL  # in a change, users are to connect first
            )
            for job in self._jobs:
                nursery.start_soon(job, host, client, rng)
            step = partial(self._share_epochs, client)
            await repeat(step, CATCH_UP_CHECK_INTERVAL, "follow the change of members", logger, rng)

    async def _share_epochs(self, client: Client) -> None:
        """Tell the acceptor of the epochs that its client hears of, and the other way round."""
        host, cluster = self._host, client.cluster
        cluster.enter(cluster.id, host.membership.epoch)
        if cluster.epoch.number > host.membership.epoch.number:
            await host.room()
            host.enter(cluster.epoch)
        if host.membership.is_removed and not self.removed.is_set():
            await probe(client)
            self.removed.set()
