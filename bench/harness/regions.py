"""Puts processes on loopback into sites, with relays that add the distance between them.

All callers of a member dial the same address, so an address cannot stand for a pair of sites. A
relay therefore asks the kernel which process is calling, which works only on Linux.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final

import trio

from paxoskv._base.tasks import background_nursery

from .cluster import Address
from .health import MemberError
from .relay import Link, relay

MAX_LATE_MS: Final = 2.0
"""If the relays' timers are later than this on average, the machine is too busy to keep distances.
Trio rounds a wait up to whole milliseconds, so they are a little late on a quiet one too."""

BYPASS_INTERVAL: Final = 3.0
"""Seconds between two searches for a connection that bypasses the relays. One takes about 10 ms."""

# From linux/netlink.h, sock_diag.h and inet_diag.h.
_SOCK_DIAG, _BY_FAMILY, _DUMP, _ESTABLISHED = 4, 20, 0x301, 1 << 1
_REQUEST: Final = struct.Struct("=IHH8xBB2xIHH44x")
_REPLY: Final = struct.Struct("=I18xH60xI")


class _TimedLink(Link):
    def __init__(self, delay: float, late: list[float]) -> None:
        super().__init__(delay)
        self._late = late

    def delivered(self, data: bytes, sent: float, *, to_server: bool) -> None:
        if self.delay():
            self._late.append(trio.current_time() - sent - self.delay())


class Regions:
    """The sites of a cluster's members and clients.

    Args:
        round_trip_ms: returns the round trip between two sites, or within one.
        members: the site of each member. This process stands beside the first.

    Attributes:
        late: by how many seconds each delayed delivery has missed its time.
    """

    def __init__(self, round_trip_ms: Callable[[str, str], float], members: Sequence[str]) -> None:
        if not hasattr(socket, "AF_NETLINK"):
            raise OSError("processes can be put into sites only on Linux; add --simulate")
        self.late: list[float] = []
        self._round_trip_ms = round_trip_ms
        self._members = members
        self._sites: dict[int, str] = {}
        self._servers: dict[Address, int] = {}

    @property
    def late_ms(self) -> float:
        """The mean of :attr:`late`."""
        return 1e3 * sum(self.late) / max(len(self.late), 1)

    def place(self, pid: int, site: str) -> None:
        """Put a process into a site. Until then, the relays close its connections."""
        self._sites[pid] = site

    @asynccontextmanager
    async def relays(
        self, routes: Mapping[Address, Address], processes: Sequence[trio.Process]
    ) -> AsyncIterator[None]:
        """Place the members, and relay their connections for the time of an ``async with`` block.

        Args:
            routes: for each address to listen at, the one behind it. The members take turns.
            processes: those of the members.

        Raises:
            MemberError: see :meth:`check`.
        """
        pids = [process.pid for process in processes]
        self._sites.update(zip(pids, self._members, strict=True))
        self._servers.update(zip(routes.values(), cycle(pids)))
        async with background_nursery() as nursery:
            for front, back in routes.items():
                serve = partial(self._serve, front, back)
                await nursery.start(partial(trio.serve_tcp, serve, front.port, host=front.host))
            nursery.start_soon(self._watch)
            yield

    async def check(self) -> None:
        """Raise ``MemberError`` if a placed process is connected to a member without a relay."""
        await trio.to_thread.run_sync(self._check, dict(self._sites))

    def _check(self, sites: Mapping[int, str]) -> None:
        ports, relayed = _connections(), _files(os.getpid())
        for back, server in self._servers.items():
            direct = {name for name, port in ports.items() if port == back.port} - relayed
            if pid := _owner(direct and direct - _files(server), sites):  # etcd calls itself
                raise MemberError(
                    f"process {pid} in {sites[pid]} has bypassed the relay of the member in "
                    f"{sites[server]}, so the figures would be wrong"
                )

    async def _watch(self) -> None:
        while True:
            await self.check()
            await trio.sleep(BYPASS_INTERVAL)

    async def _serve(self, front: Address, back: Address, client: trio.SocketStream) -> None:
        sites = {**self._sites, os.getpid(): self._members[0]}
        async with client:
            try:
                _, port = client.socket.getpeername()
            except OSError:  # it has hung up
                return
            if pid := await trio.to_thread.run_sync(
                lambda: _owner({*_connections(port, front.port)}, sites)
            ):
                delay = self._round_trip_ms(sites[pid], sites[self._servers[back]]) / 2e3
                await relay(client, back, partial(_TimedLink, delay, self.late))


def _owner(sockets: set[str], pids: Iterable[int]) -> int | None:
    return next((pid for pid in pids if sockets and sockets & _files(pid)), None)


def _files(pid: int) -> set[str]:
    """Return the names of the files that a process has open; none if it has ended."""
    names = set()
    with suppress(OSError):
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):  # it has closed that file
                names.add(str(path.readlink()))
    return names


def _connections(source: int = 0, port: int = 0) -> dict[str, int]:
    """Return the remote port of each socket that joins two ports, by its name. 0 is any port.

    This asks as ``ss`` does. ``/proc/net/tcp`` is slow, and skips rows if sockets close meanwhile.
    """
    found = {}
    for family in socket.AF_INET, socket.AF_INET6:  # gRPC reaches 127.0.0.1 from the second
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as kernel:
            wanted = family, socket.IPPROTO_TCP, _ESTABLISHED, *map(socket.htons, (source, port))
            kernel.send(_REQUEST.pack(_REQUEST.size, _BY_FAMILY, _DUMP, *wanted))
            data = kernel.recv(1 << 16)
            while int.from_bytes(data[4:6], sys.byteorder) == _BY_FAMILY:
                size, remote, inode = _REPLY.unpack_from(data)
                found[f"socket:[{inode}]"] = socket.ntohs(remote)
                data = data[size:] or kernel.recv(1 << 16)
            if error := -int.from_bytes(data[16:20], sys.byteorder, signed=True):
                raise OSError(error, f"the kernel does not list its sockets: {os.strerror(error)}")
    return found
