"""Real acceptors and clients in one thread, on a simulated network and clock.

Time passes only while messages travel and tasks sleep, so CPU and disk cost nothing. All that is
random comes from one seed.
"""

from __future__ import annotations

import errno
import logging
import os
import random
import socket
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, TypeVar

import trio

from bench.harness.relay import Link
from bench.harness.simulated import Clock, replaced, scheduled, simulated_clocks
from paxoskv import leases
from paxoskv._base import identity
from paxoskv._base.tasks import background_nursery, leaves
from paxoskv.client.links import randomness
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.background import Background
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.net import dial
from paxoskv.net.names import Endpoint, Resolved
from paxoskv.net.stream import Stream

from . import turn_messages
from .results import MIN_DELAY_MS, DuelError

_ResultT = TypeVar("_ResultT")

_MEMBER_PORT: Final = 1
_DIRECT_PORT: Final = 2
"""An acceptor's second port, whose links have the least delay."""

ACCEPTOR: Final[ContextVar[int | None]] = ContextVar("acceptor", default=None)
"""The index of the acceptor that the current task belongs to. ``new_link`` runs in the caller's."""


class _InOrder(random.Random):
    """Lets trio run its tasks in the order of their creation, whatever it would have drawn."""

    def shuffle(self, x: object) -> None:
        """Leave the order as it is."""


class _End(Stream):
    """One end of a connection. Its bytes arrive in order, after the delay of the link."""

    other: _End

    def __init__(self, clock: Clock, link: Link, *, to_server: bool) -> None:
        self.peer = "simulation"
        self._clock = clock
        self._link = link
        self._to_server = to_server
        self._last_arrival = 0.0
        self._received = bytearray()
        self._has_ended = False
        self._reader = trio.lowlevel.ParkingLot()

    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        now = self._clock.now
        delay = self._link.delay() if self._to_server else self._link.answer_delay()
        due = self._last_arrival = max(now + max(delay, MIN_DELAY_MS / 1e3), self._last_arrival)
        self._clock.at(due, partial(self._arrive, bytes(data), now))
        return len(data)

    def _arrive(self, data: bytes, sent: float) -> None:
        self._link.delivered(data, sent, to_server=self._to_server)
        self.other._received += data
        self.other._has_ended |= not data
        self.other._reader.unpark()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()
        if data:
            self.send_now(data)

    async def receive(self) -> bytes:
        if self._received or self._has_ended:
            await trio.lowlevel.checkpoint()
        else:
            await self._reader.park()
        data, self._received = bytes(self._received), bytearray()
        return data

    def close(self) -> None:
        self.send_now(b"")
        self._has_ended = True
        self._reader.unpark()


class Network:
    """One simulated run.

    Attributes:
        clock: its time.
    """

    def __init__(self, seed: int) -> None:
        self.clock = Clock()
        self._seed = seed

    def rng(self, purpose: object) -> random.Random:
        """Return a generator that depends only on the seed and the purpose."""
        return random.Random(f"{self._seed} {purpose}")  # noqa: S311 - no secret

    def run(self, main: Callable[[], Awaitable[_ResultT]]) -> _ResultT:
        """Run a function in the simulated world. A process has one such run at a time."""
        ids = SimpleNamespace(token_bytes=self.rng("ids").randbytes)
        with (
            replaced(identity, "secrets", ids),
            replaced(randomness, "os", SimpleNamespace(urandom=self.rng("kernel").randbytes)),
            replaced(leases, "now", self.clock.current_time),
            replaced(Stream, "over", lambda accepted: accepted),
            replaced(logging.getLogger("paxoskv"), "propagate", False),
            replaced(logging.getLogger("paxoskv"), "handlers", [logging.NullHandler()]),
            simulated_clocks(self.clock.current_time),
            scheduled(_InOrder()),
            turn_messages.counting(),
            _seeded(self._seed),
        ):
            try:
                return trio.run(main, clock=self.clock)
            except ExceptionGroup as errors:  # one fault may show in many tasks at the same instant
                raise next(leaves(errors)) from None

    @asynccontextmanager
    async def acceptors(
        self, count: int, new_link: Callable[[int], Link], down: int = 0
    ) -> AsyncIterator[tuple[list[str], list[str]]]:
        """Run acceptors. Yield the addresses of the members, and addresses without a delay.

        Args:
            count: how many.
            new_link: makes the link of each connection from the index of its acceptor.
            down: so many of them, the last ones, refuse all connections.

        Raises:
            DuelError: an acceptor has failed.
        """
        names = [f"acceptor{number + 1}" for number in range(count)]
        members = identity.new_cluster([identity.Address(each, _MEMBER_PORT) for each in names])
        accepted = [trio.open_memory_channel[Any](0) for _ in range(count - down)]

        async def look_up(host: str, **_: object) -> Resolved:
            return Resolved([(socket.AF_INET, host)])

        async def connect(endpoints: list[Endpoint], port: int) -> tuple[Stream, Endpoint]:
            index = names.index(endpoints[0][1])
            if index >= len(accepted):
                await trio.lowlevel.checkpoint()
                raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            link = Link(0.0) if port == _DIRECT_PORT else new_link(index)
            ours, theirs = (_End(self.clock, link, to_server=each) for each in (True, False))
            ours.other, theirs.other = theirs, ours
            await accepted[index][0].send(theirs)
            return ours, endpoints[0]

        with ExitStack() as stack:
            stack.enter_context(replaced(dial, "look_up", look_up))
            stack.enter_context(replaced(dial, "_connect", connect))
            async with background_nursery() as nursery:
                for index, (_, connections) in enumerate(accepted):
                    nursery.start_soon(self._serve, index + 1, members[index], connections)
                yield (
                    [f"{name}:{_MEMBER_PORT}" for name in names],
                    [f"{name}:{_DIRECT_PORT}" for name in names],
                )

    async def _serve(
        self, number: int, member: identity.Identity, connections: trio.MemoryReceiveChannel[Any]
    ) -> None:
        ACCEPTOR.set(number - 1)
        host = Host(member, Memory())
        server = Server(host)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(host.run_maintenance)
                nursery.start_soon(Background(host, rng=self.rng(f"acceptor {number}")).run)
                async for connection in connections:
                    nursery.start_soon(server.handle, connection)
        except Exception as error:
            end = "".join(traceback.format_exception(next(leaves(error)), limit=-3)).rstrip()
            raise DuelError(f"acceptor {number} has failed:\n{end}") from error


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    """Seed the module ``random``, from which a user's strategy may draw."""
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)
