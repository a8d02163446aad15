"""The tasks of a running member, and the order in which they start.

A member's directory may be an old copy, and then the member must neither vote nor act (rule R10).
Only the other members can expose an old copy, and they may be starting too. So the order matters:

1. Creating the attestation closes the host's *gate*: the requests of clients now wait.
2. The server starts, so that members can question each other.
3. The attestation asks the other members, and opens the gate once a quorum has answered.
4. The background jobs start, at the latest after a second. They decide nothing without a quorum.

``paxoskv serve``, ``paxoskv start`` and the simulation all call :func:`start_member`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple, NoReturn

import trio

from paxoskv._base.identity import Address
from paxoskv.errors import DirectoryError
from paxoskv.limits import MAX_CONNECTIONS
from paxoskv.net.tls import Certificates
from paxoskv.wire.messages import Trusted

from .acceptor.host import Host
from .founding.replacement import Replacement
from .founding.settings import ClusterCheck
from .jobs.attestation import Attestation
from .jobs.background import JOBS, Background
from .jobs.epoch_log import report_epochs
from .monitoring import Health
from .server.server import Server


class RunningMember(NamedTuple):
    """A member that has started.

    Attributes:
        address: where it listens, as ``HOST:PORT``.
        replacement: its progress in joining the cluster; None unless it ``joins``.
    """

    address: str
    replacement: Replacement | None


async def start_member(
    nursery: trio.Nursery,
    host: Host,
    listeners: Sequence[trio.SocketListener],
    refuse: Callable[[Address], DirectoryError],
    *,
    joins: bool = False,
    listed: Sequence[Address] = (),
    connections: int = MAX_CONNECTIONS,
    tls: Certificates | None = None,
    http_listeners: Sequence[trio.SocketListener] = (),
    path: Path | None = None,
    rng: Random | None = None,
) -> RunningMember:
    """Start the tasks of a member in a nursery, and return once it has asked the other members.

    The tasks run until the nursery is cancelled. If the member must not go on, for example because
    it was removed while it was down, a task raises ``DirectoryError``.

    Args:
        refuse: see :func:`refuse_if_old`.
        joins: whether an acceptor that is not a member yet takes the place of the member that had
            its address, as under ``paxoskv start``.
        listed: the addresses in ``--cluster`` of ``paxoskv start``, which are checked.
        connections: the maximum number of connections from clients and members.
        tls: the member's certificates; None: it serves without TLS.
        http_listeners: the sockets on which it serves metrics and health checks, if any.
        path: its data directory, for the health checks; None: it has none.
        rng: the source of jitter; a test may seed it.
    """
    encrypt = tls.connect if tls else None
    attestation = Attestation(host, rng, encrypt=encrypt)
    server = Server(host, connections, tls.accept if tls else None)
    replacement = Replacement(host, encrypt) if joins else None
    health = Health(host, path, tls, replacement)
    host.hooks.readiness = health.readiness
    if tls:
        host.hooks.trusted = lambda: Trusted.of(*tls.trusted())
    address: str = await nursery.start(server.serve, listeners)
    jobs = [*JOBS, health.probe, replacement.run] if replacement else [*JOBS, health.probe]
    if http_listeners:
        from .monitoring.endpoints import monitor  # only --metrics pays for this slow import

        nursery.start_soon(monitor, http_listeners, server, health, tls)
    background = Background(host, jobs, rng, encrypt=encrypt)
    nursery.start_soon(report_epochs, host, background)
    await nursery.start(refuse_if_old, refuse, attestation)
    if listed:
        await nursery.start(ClusterCheck(host, listed, encrypt).run)
    nursery.start_soon(background.run)
    return RunningMember(address, replacement)


async def refuse_if_old(
    refuse: Callable[[Address], DirectoryError],
    attestation: Attestation,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> NoReturn:
    """Keep checking with the other members that the directory is not an old copy, until cancelled.

    The task counts as started once the acceptor answers clients, or lacks a quorum for that.

    Args:
        refuse: marks the directory as an old copy, given the address of the member that has proved
            it, and returns the error to raise.

    Raises:
        DirectoryError: a member has proved that the directory is an old copy.
    """
    raise refuse(await attestation.run(task_status))
