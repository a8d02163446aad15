"""Several tasks of an acceptor that reply on one connection, to a client that reads slowly."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from paxoskv.member.server._sender import Sender
from paxoskv.net.stream import Stream

LARGE = bytes(range(256)) * 16 * 1024  # more than a socket takes at once


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[Stream, trio.SocketStream]]:
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    with Stream.over(ours) as stream:
        async with theirs:
            yield stream, theirs


async def received(stream: trio.SocketStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += await stream.receive_some()
    return data


@pytest.mark.parametrize("full", [False, True])
async def test_nothing_is_sent_after_a_reply_that_was_cut_off(
    full: bool, autojump_clock: MockClock
) -> None:
    async with pair() as (ours, theirs), trio.open_nursery() as nursery:
        before = ours.send_now(LARGE) if full else 0  # a full socket takes nothing at once
        sender = Sender(ours)
        with trio.move_on_after(0.1) as scope:
            nursery.start_soon(received, theirs, before + 1)
            await sender.send(LARGE)
        assert scope.cancelled_caught
        with pytest.raises(trio.BrokenResourceError):
            await sender.send(b"farewell")


async def test_what_waits_for_a_long_reply_comes_after_it() -> None:
    async with pair() as (ours, theirs), trio.open_nursery() as nursery:
        sender = Sender(ours)
        for data in (LARGE, b"second", b"third"):
            nursery.start_soon(sender.send, data)
            await wait_all_tasks_blocked()
        assert await received(theirs, len(LARGE) + 11) == LARGE + b"secondthird"


async def test_r12_what_waits_for_a_long_reply_is_not_made_yet() -> None:
    made: list[bytes] = []

    def make() -> bytes:
        made.append(b"second")
        return b"second"

    async with pair() as (ours, theirs), trio.open_nursery() as nursery:
        sender = Sender(ours)
        nursery.start_soon(sender.send, LARGE)
        await wait_all_tasks_blocked()
        nursery.start_soon(sender.send_lazily, make)
        await wait_all_tasks_blocked()
        assert not made
        assert await received(theirs, len(LARGE) + 6) == LARGE + b"second"
        assert made == [b"second"]
