"""Connecting to an address: the DNS lookup of its host, then a race between its IP addresses."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import zip_longest
from typing import Final

import trio

from paxoskv._base.identity import Address
from paxoskv.limits import CONNECT_TIMEOUT, GREETING_TIMEOUT
from paxoskv.net.names import Endpoint, look_up, why
from paxoskv.net.stream import Stream

_HEAD_START: Final = 0.25
"""Seconds before the next IP address of a host is tried in parallel (Happy Eyeballs)."""

_MAX_HISTORY: Final = 64
"""How many recent connections a dialer records, to rotate through the IP addresses."""

NO_GREETING: Final = "accepted a connection, but did not greet"


class Dialer:
    """Opens the connections of one link, and rotates through the IP addresses of a name.

    The kernel still accepts connections for a process that hangs, so the same useless IP address
    could win every race. An address that has accepted a connection is therefore tried last the
    next time, unless :meth:`confirm` has reported that the right acceptor greeted there.

    Attributes:
        allow_stale: whether the last known addresses of a name may be used; see :mod:`.names`.
        stale: why the latest attempt used such addresses; "" if it did not.
    """

    def __init__(self) -> None:
        self.allow_stale = False
        self.stale = ""
        self._confirmed: tuple[int, Endpoint] | None = None  # with its port
        self._history: deque[tuple[int, Endpoint]] = deque(maxlen=_MAX_HISTORY)
        self._endpoint_count = 1  # of the latest lookup
        self._silences = 0  # how many connections in a row were not greeted in time

    async def dial(self, address: Address) -> Stream:
        """Connect to an address. If its host has several IP addresses, the first to accept wins.

        If this is cancelled, no connection stays open. A DNS lookup continues in its own thread.

        Raises:
            TimeoutError: the lookup or the connection has timed out; the message says which.
            OSError: any other failure; the message is meant for the user.
        """
        self.stale = ""
        endpoints, self.stale = await look_up(address.host, allow_stale=self.allow_stale)
        ranks = {each: rank for rank, each in enumerate(self._history, start=1)}
        if self._confirmed is not None:
            ranks[self._confirmed] = -1
        ordered = sorted(_alternate(endpoints), key=lambda each: ranks.get((address.port, each), 0))
        stream, endpoint = await _connect(ordered, address.port)
        self._confirmed, self._endpoint_count = None, len(ordered)
        self._history.append((address.port, endpoint))
        return stream

    @contextmanager
    def awaiting_greeting(self) -> Iterator[None]:
        """Limit the time for the TLS handshake and the greeting on the latest connection.

        A client that gives up on a busy acceptor goes to the end of its queue, and has wasted a
        handshake. So the limit grows whenever all IP addresses of the host have been silent.

        Raises:
            TimeoutError: the time is over.
        """
        silences, self._silences = self._silences, 0
        patience = min(CONNECT_TIMEOUT * (1 + silences // self._endpoint_count), GREETING_TIMEOUT)
        with trio.move_on_after(patience) as waiting:
            yield
        if waiting.cancelled_caught:
            self._silences = silences + 1
            raise TimeoutError(f"{NO_GREETING} within {patience} s")

    def confirm(self) -> None:
        """Record that the latest connection has led to the right acceptor."""
        self._confirmed = self._history[-1] if self._history else None


def _alternate(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Interleave the address families, so that a silent one cannot use up the time (RFC 8305)."""
    families: dict[int, list[Endpoint]] = {}
    for each in endpoints:
        families.setdefault(each[0], []).append(each)
    return [each for row in zip_longest(*families.values()) for each in row if each is not None]


# `trio.open_tcp_stream` races addresses in the same way, but cannot be used here. It resolves the
# name itself, so it cannot take cached addresses or the order that `Dialer` chooses. A lookup that
# is cancelled there is lost, so with a name server slower than the timeout, no attempt would ever
# succeed. And it does not detect a socket that has connected to itself.
async def _connect(endpoints: list[Endpoint], port: int) -> tuple[Stream, Endpoint]:
    """Connect to the first address that accepts. Return the connection and that address.

    Raises:
        TimeoutError: none accepts, and at least one has not responded.
        OSError: all have failed; the message says why.
    """
    opened: list[trio.socket.SocketType] = []
    accepted: list[tuple[trio.socket.SocketType, Endpoint]] = []
    reasons: dict[str, None] = {}  # each once, in order

    @trio.lowlevel.enable_ki_protection
    async def attempt(endpoint: Endpoint, failed: trio.Event) -> None:
        family, where = endpoint
        try:
            sock = trio.socket.socket(family, socket.SOCK_STREAM)
            opened.append(sock)
            host, _, *ipv6_fields = where
            await sock.connect((host, port, *ipv6_fields))
            if sock.getsockname() == sock.getpeername():
                # On loopback, a connection to a free port may reach itself, and occupy that port.
                raise OSError("nobody listens there")  # noqa: TRY301
        except OSError as error:
            reasons[why(error)] = None
            failed.set()
        else:
            accepted.append((sock, endpoint))
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(CONNECT_TIMEOUT) as connecting:
            async with trio.open_nursery() as nursery:
                for endpoint in endpoints:
                    failed = trio.Event()
                    nursery.start_soon(attempt, endpoint, failed)
                    with trio.move_on_after(_HEAD_START):
                        await failed.wait()
        if accepted:
            winner, endpoint = accepted[0]
            return Stream.over(trio.SocketStream(winner)), endpoint
        if connecting.cancelled_caught:
            reasons[f"did not accept a connection within {CONNECT_TIMEOUT} s"] = None
            raise TimeoutError("; ".join(reasons))
        raise OSError("; ".join(reasons))
    finally:
        for each in opened:
            each.close()  # no effect on the winner, which the stream has taken over
