"""Compares ``--address`` and ``--cluster`` of ``paxoskv start`` with a data directory.

A blank member makes its directory from these options. From then on, the directory says who the
member is, and where the others are. That hides two mistakes:

- The directory was made from a wrong option, which has been corrected since.
- ``--cluster`` is out of date. That shows only after the loss of the volume: the member then finds
  nobody, and ``bootstrap`` could found a second cluster.

A newcomer reports a wrong option, but never empties its own directory. The cluster may have added
the newcomer while it was down, and a quorum may need it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final, NoReturn

import trio

from paxoskv._base.identity import Address, addresses_of
from paxoskv._primitives.advice import WHEN_READY
from paxoskv.client.links.remote import Remote
from paxoskv.errors import DirectoryError, ProtocolError
from paxoskv.limits import WARNING_INTERVAL
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import Directory
from paxoskv.net.tls import ClientHandshake
from paxoskv.wire.greeting import Greeting

logger: Final = logging.getLogger("paxoskv.founding.settings")

CHECK_INTERVAL: Final = 1.0
"""Seconds between two attempts to find a member through ``--cluster``."""

ATTEMPTS: Final = 4
"""How many attempts must fail before a member warns. The others may be starting too."""

_START_OVER: Final = (
    "this directory has never voted, so it may be emptied. Empty it, and run `paxoskv start` "
    f"again. If its cluster may have added it meanwhile, do so {WHEN_READY}"
)


def check_address(directory: Directory, address: Address, keep: int) -> None:
    """Check that a directory was made for the member at ``address``.

    Args:
        keep: as for :class:`.Host`, which is opened to choose the advice in the error.

    Raises:
        DirectoryError: it was made for another address.
        StoreError: the store cannot be read.
    """
    identity = directory.identity
    if identity.address == address:
        return
    advice = "check --address, and the volume"
    # A newcomer's identity lists only itself, even after it has joined. So does a sole founder's.
    # Only the store tells whether an epoch has listed the acceptor.
    if len(identity.members) == 1:
        with closing(directory.disk()) as disk:
            if _is_unlisted(Host(identity, disk, keep)):
                advice = f"if --address is right now: {_START_OVER}"
    raise DirectoryError(
        f"{directory.path} was made for the member at {identity.address}, not at {address}, and "
        f"nothing was changed; {advice}"
    )


class ClusterCheck:
    """Checks that the addresses of ``--cluster`` lead to the other members of an acceptor.

    Args:
        listed: those addresses.
        encrypt: starts TLS on connections to them; None: no TLS.
    """

    def __init__(
        self, host: Host, listed: Sequence[Address], encrypt: ClientHandshake | None = None
    ) -> None:
        self._host = host
        self._option = f"--cluster {','.join(map(str, listed))}"
        self._others = [each for each in listed if each != host.identity.address]
        self._encrypt = encrypt

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> NoReturn:
        """Check now, and after each reconfiguration, until cancelled.

        For a newcomer, the task counts as started after the first attempt, so that the newcomer
        does not begin to replace a member of the wrong cluster. For an acceptor that is already a
        member, the task starts at once, and only warns.

        Raises:
            DirectoryError: no epoch has listed the acceptor, and another cluster answers instead.
        """
        host, warning_due = self._host, trio.current_time()
        while _is_unlisted(host) and not await self._finds_own_cluster():
            if trio.current_time() >= warning_due:
                warning_due = trio.current_time() + WARNING_INTERVAL
                logger.warning("%s", self._mismatch("none of them answers"))
            task_status.started()
            task_status = trio.TASK_STATUS_IGNORED
            await trio.sleep(CHECK_INTERVAL)
        task_status.started()
        checked = None
        while True:
            epoch = host.membership.epoch
            if epoch != checked and host.membership.is_member and not epoch.coming:
                checked = epoch
                await self._warn_unless_members_are_found()
            await trio.sleep(CHECK_INTERVAL)

    async def _finds_own_cluster(self) -> bool:
        greetings = await self._greetings()
        clusters = {each.cluster for each in greetings}
        is_found = self._host.identity.cluster in clusters
        if clusters and not is_found and _is_unlisted(self._host):
            raise DirectoryError(self._mismatch(f"another cluster, {min(clusters).hex()}, answers"))
        return is_found

    def _mismatch(self, finding: str) -> str:
        host = self._host
        return (
            f"its directory was made to join cluster {host.identity.cluster.hex()}, with the "
            f"members {addresses_of(host.membership.epoch.members)}, but {finding} at "
            f"{self._option}. To join those members, check that they run, and list them in "
            f"--cluster. Otherwise: {_START_OVER}"
        )

    async def _warn_unless_members_are_found(self) -> None:
        members = self._host.membership.epoch.members
        if len(members) == 1 or any(each.address in self._others for each in members):
            return
        # A listed address may still be another name of a member, or that of a load balancer.
        for _ in range(ATTEMPTS if self._others else 0):
            if any(map(self._is_member, await self._greetings())):
                return
            await trio.sleep(CHECK_INTERVAL)
        logger.warning(
            "%s leads to no other member. After the loss of its disk, this member would not find "
            "its cluster, and `paxoskv bootstrap` could found a second one. Start it with "
            "--cluster %s",
            self._option,
            addresses_of(members),
        )

    def _is_member(self, greeting: Greeting) -> bool:
        return greeting.acceptor in self._host.membership.epoch.all_members

    async def _greetings(self) -> list[Greeting]:
        """Collect the greetings of other acceptors at the listed addresses. Stop at a member's."""
        greetings: list[Greeting] = []

        async def greet(address: Address) -> None:
            with suppress(OSError, ProtocolError):
                greeting = await Remote(address, self._encrypt).greeting()
                if greeting.acceptor != self._host.identity.acceptor:
                    greetings.append(greeting)
                    if self._is_member(greeting):
                        nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for address in self._others:
                nursery.start_soon(greet, address)
        return greetings


def _is_unlisted(host: Host) -> bool:
    """Return whether no epoch that an acceptor has seen lists it, so that it has never voted."""
    return not (host.membership.is_member or host.membership.is_removed)
