"""The network in front of one acceptor: a TCP proxy that cuts, drops, holds and delays."""

from __future__ import annotations

import socket
from contextlib import suppress
from enum import Enum
from random import Random

import trio

LOOPBACK = "127.0.0.1"

IN_FLIGHT = 64
"""How many chunks may be on their way in one direction of a connection."""


class Traffic(Enum):
    """What becomes of the bytes that go one way."""

    FLOWS = "flows"
    WAITS = "waits"  # it arrives late, when it flows again
    VANISHES = "vanishes"  # the connection breaks when it flows again


class Way:
    """One direction. ``delay``: seconds by which each chunk is late."""

    def __init__(self) -> None:
        self.delay = 0.0
        self._traffic = Traffic.FLOWS
        self._flows = trio.Event()
        self._flows.set()

    @property
    def traffic(self) -> Traffic:
        return self._traffic

    @traffic.setter
    def traffic(self, traffic: Traffic) -> None:
        self._traffic = traffic
        if traffic is not Traffic.WAITS:
            self._flows.set()
        elif self._flows.is_set():
            self._flows = trio.Event()

    async def pump(
        self, source: trio.SocketStream, sink: trio.SocketStream, latency: float
    ) -> None:
        """Carry bytes until either end is closed, or some were lost.

        ``latency`` is the seconds that bytes travel. Unlike ``delay``, it does not slow the flow.
        """
        send, receive = trio.open_memory_channel[tuple[float, bytes]](IN_FLIGHT)

        async def depart() -> None:
            with send, suppress(trio.BrokenResourceError):
                async for data in source:
                    await send.send((trio.current_time() + latency, data))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(depart)
            with suppress(trio.BrokenResourceError):
                await self._deliver(receive, sink)
            nursery.cancel_scope.cancel()

    async def _deliver(
        self, chunks: trio.MemoryReceiveChannel[tuple[float, bytes]], sink: trio.SocketStream
    ) -> None:
        # One process carries all traffic of a run, so this avoids needless checkpoints.
        is_lost = False
        async for due, data in chunks:
            if not self._flows.is_set():
                await self._flows.wait()
            if self._traffic is Traffic.VANISHES:
                is_lost = True
            elif is_lost:
                return
            else:
                if (wait := max(0, due - trio.current_time()) + self.delay) > 0:
                    await trio.sleep(wait)
                await sink.send_all(data)


class Proxy:
    """Carries the connections to one acceptor, those from other members too.

    Args:
        listener: where connections arrive.
        latency: seconds that bytes travel one way, at most. Each connection and direction has
            between half and all of it.

    Attributes:
        port: the port on which the acceptor listens at the moment.
        forth, back: the ways to the acceptor and back.
        source: the address from which the acceptor connects, if the run has a geography.
        distances: for the address of each caller, the seconds that its bytes travel besides.
    """

    def __init__(self, listener: trio.SocketListener, latency: float) -> None:
        self._latency = latency
        self._rng = Random(latency)
        self._listener = listener
        self.port = 0
        self.forth, self.back = Way(), Way()
        self.source = ""
        self.distances: dict[str, float] = {}
        self._is_cut = False
        self._connections: set[_Connection] = set()

    @property
    def address(self) -> tuple[str, int]:
        host, port = self._listener.socket.getsockname()
        return host, port

    async def run(self) -> None:
        """Accept all waiting connections in each pass of the event loop.

        With one per pass, a busy proxy falls behind for good: clients give up and connect again,
        and the queue holds only connections that were abandoned long ago.
        """

        async def serve(accepted: socket.socket) -> None:
            with trio.socket.from_stdlib_socket(accepted) as outside:
                await self._handle(trio.SocketStream(outside))

        listening = self._listener.socket
        with listening, socket.fromfd(listening.fileno(), listening.family, listening.type) as raw:
            raw.setblocking(False)
            async with trio.open_nursery() as nursery:
                while True:
                    await trio.lowlevel.wait_readable(listening)
                    with suppress(BlockingIOError, ConnectionAbortedError):
                        while True:
                            nursery.start_soon(serve, raw.accept()[0])

    def cut(self) -> None:
        """Break all connections, and let no new one through."""
        self._is_cut = True
        self.disconnect()

    def disconnect(self) -> None:
        """Break all connections."""
        for connection in self._connections:
            connection.whole.cancel()

    def drop(self) -> None:
        """Swallow all that is sent on the present connections, for ever. New ones work.

        The acceptor is not told before the client gives up, or before :meth:`heal`.
        """
        for connection in self._connections:
            connection.is_dropped = True
            connection.carrying.cancel()

    def heal(self) -> None:
        """Let everything through again, except on connections that were dropped."""
        self._is_cut = False
        for connection in self._connections:
            if connection.is_dropped:
                connection.hiding.cancel()
        for way in (self.forth, self.back):
            way.delay = 0.0
            way.traffic = Traffic.FLOWS

    async def _handle(self, outside: trio.SocketStream) -> None:
        if self._is_cut:
            return
        connection = _Connection()
        with suppress(OSError, trio.BrokenResourceError), connection.whole:
            self._connections.add(connection)
            try:
                async with await trio.open_tcp_stream(LOOPBACK, self.port) as inside:
                    with connection.carrying:
                        await self._carry(outside, inside)
                    if connection.is_dropped:
                        with connection.hiding:
                            await _swallow(outside)
                if connection.is_dropped:
                    await _swallow(outside)
            finally:
                self._connections.discard(connection)

    async def _carry(self, outside: trio.SocketStream, inside: trio.SocketStream) -> None:
        async def pump(way: Way, source: trio.SocketStream, sink: trio.SocketStream) -> None:
            await way.pump(source, sink, distance + self._latency * self._rng.uniform(0.5, 1))
            pumps.cancel_scope.cancel()

        distance = self.distances.get(outside.socket.getpeername()[0], 0.0)
        async with trio.open_nursery() as pumps:
            pumps.start_soon(pump, self.forth, outside, inside)
            pumps.start_soon(pump, self.back, inside, outside)


class _Connection:
    """The scopes that end a connection, the flow of its bytes, and the acceptor's half of it."""

    def __init__(self) -> None:
        self.is_dropped = False
        self.whole = trio.CancelScope()
        self.carrying = trio.CancelScope()
        self.hiding = trio.CancelScope()


async def _swallow(stream: trio.SocketStream) -> None:
    async for _ in stream:
        pass


async def open_proxy(latency: float = 0.0) -> Proxy:
    """Open a proxy on a free port of this machine."""
    (listener,) = await trio.open_tcp_listeners(0, host=LOOPBACK)
    return Proxy(listener, latency)
