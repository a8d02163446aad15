"""A TCP relay that delays what passes through it, so that loopback behaves like a long link."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from paxoskv._base.tasks import background_nursery

from .cluster import Address

MAX_CHUNKS: Final = 1024
"""How many chunks may be in flight in one direction before the relay stops reading."""


class Link:
    """One connection through a relay, with a one-way delay in seconds."""

    def __init__(self, delay: float) -> None:
        self._delay = delay

    def delay(self) -> float:
        """Return the delay of the bytes that are sent now. They never overtake earlier ones."""
        return self._delay

    def answer_delay(self) -> float:
        """Like :meth:`delay`, for the bytes that the server sends."""
        return self.delay()

    def delivered(self, data: bytes, sent: float, *, to_server: bool) -> None:
        """Observe bytes at the moment of their delivery. ``sent`` is on trio's clock."""


@asynccontextmanager
async def relays(
    routes: Mapping[Address, Address], new_link: Callable[[Address], Link]
) -> AsyncIterator[None]:
    """Relay connections for the time of an ``async with`` block.

    Args:
        routes: for each address to listen at, the address of the server behind it.
        new_link: makes the link of a new connection, from the address that accepted it.
    """

    async def serve(front: Address, client: trio.SocketStream) -> None:
        await relay(client, routes[front], partial(new_link, front))

    async with background_nursery() as nursery:
        for front in routes:
            listen = partial(trio.serve_tcp, partial(serve, front), front.port, host=front.host)
            await nursery.start(listen)
        yield


async def relay(client: trio.SocketStream, back: Address, new_link: Callable[[], Link]) -> None:
    """Relay one connection to a server, until either side closes it."""
    with suppress(OSError):  # the server is not there; the client sees its connection close
        async with client, await trio.open_tcp_stream(*back) as server:
            link = new_link()
            async with trio.open_nursery() as connection:
                end = connection.cancel_scope.cancel
                connection.start_soon(_carry, client, server, link, True, end)
                connection.start_soon(_carry, server, client, link, False, end)


async def _carry(
    source: trio.SocketStream,
    target: trio.SocketStream,
    link: Link,
    to_server: bool,
    end: Callable[[], None],
) -> None:
    """Carry one direction, and call ``end`` when either side has closed.

    Reading goes on while earlier chunks wait, so the delays of successive chunks do not add up.
    """
    entry, in_flight = trio.open_memory_channel[tuple[bytes, float, float]](MAX_CHUNKS)
    delay = link.delay if to_server else link.answer_delay

    async def read() -> None:
        with entry, suppress(trio.BrokenResourceError):
            async for data in source:
                now = trio.current_time()
                await entry.send((bytes(data), now, now + delay()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        with suppress(trio.BrokenResourceError):
            async for data, sent, due in in_flight:
                await trio.sleep_until(due)
                link.delivered(data, sent, to_server=to_server)
                await target.send_all(data)
        end()
