"""Connecting to an address: the look-up of its host, and then the connection."""

from __future__ import annotations

import socket
from collections import deque
from typing import Final

import trio

from ..identity import Address
from ..limits import CONNECT_TIMEOUT
from ..wire.stream import Stream
from ._names import Endpoint, look_up, why

_HEAD_START: Final = 0.25
"""For this long, an address of a host is tried alone. Then the next one is tried as well."""

_MAX_HISTORY: Final = 64
"""The most connections that a dialer remembers, to give the other addresses their turn."""


class Dialer:
    """Opens the connections of one link, and tries the addresses of a name in turn.

    The system of a process that hangs still accepts connections. So an address that has accepted
    one goes to the end of the line, until :meth:`confirm` moves it to the front.

    Attributes:
        allow_stale: whether it may use the last known addresses of a name: see :mod:`._names`.
        stale: why the latest attempt has used those; "" if it has not.
    """

    def __init__(self) -> None:
        self.allow_stale = False
        self.stale = ""
        self._confirmed: tuple[int, Endpoint] | None = None  # with its port
        self._history: deque[tuple[int, Endpoint]] = deque(maxlen=_MAX_HISTORY)

    async def dial(self, address: Address) -> Stream:
        """Connect to an address. If its host has several, the first to accept wins.

        If this is cancelled, no connection stays open. A look-up goes on, in a thread that ends by
        itself.

        Raises:
            TimeoutError: there was no answer in time; the text says from whom.
            OSError: the attempt has failed otherwise; the text says why, for a user.
        """
        self.stale = ""
        endpoints, self.stale = await look_up(address.host, allow_stale=self.allow_stale)
        ranks = {each: rank for rank, each in enumerate(self._history, start=1)}
        if self._confirmed is not None:
            ranks[self._confirmed] = -1
        in_turn = sorted(endpoints, key=lambda each: ranks.get((address.port, each), 0))
        stream, endpoint = await _connect(in_turn, address.port)
        self._confirmed = None
        self._history.append((address.port, endpoint))
        return stream

    def confirm(self) -> None:
        """Take note that the latest connection has led to the right acceptor."""
        self._confirmed = self._history[-1] if self._history else None


async def _connect(endpoints: list[Endpoint], port: int) -> tuple[Stream, Endpoint]:
    """Connect to the first address that accepts. Return the connection and that address.

    Raises:
        TimeoutError: none does, and at least one is silent.
        OSError: all refuse; the text says why.
    """
    opened: list[trio.socket.SocketType] = []
    accepted: list[tuple[trio.socket.SocketType, Endpoint]] = []
    reasons: dict[str, None] = {}  # each once, in order

    @trio.lowlevel.enable_ki_protection
    async def attempt(endpoint: Endpoint, failed: trio.Event) -> None:
        family, where = endpoint
        try:
            ours = trio.socket.socket(family, socket.SOCK_STREAM)
            opened.append(ours)
            await ours.connect((where[0], port, *where[2:]))
            if ours.getsockname() == ours.getpeername():
                # On loopback, a connection to a free port may reach itself, and occupy that port.
                raise OSError("nobody listens there")  # noqa: TRY301
        except OSError as error:
            reasons[why(error)] = None
            failed.set()
        else:
            accepted.append((ours, endpoint))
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
            each.close()  # no effect on the one that was taken over
