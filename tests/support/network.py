"""A network in memory between clients and real acceptors, which the test slows down and cuts.

An answer takes ``ROUND_TRIP`` by default. So on a mock clock, the time that a call takes says how
many round trips it needs, however busy the machine is.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypeAlias

import pytest
import trio
from trio.testing import lockstep_stream_pair, memory_stream_pair

from paxoskv import KV
from paxoskv._base.identity import Address, Identity, new_cluster
from paxoskv._base.tasks import unwrapped
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.member.acceptor.host import Host
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.net.names import Endpoint, Resolved
from paxoskv.net.stream import Stream
from paxoskv.paxos.messages import Chosen, Instance, Read, Reply, Request
from paxoskv.paxos.requests import implicit_reply
from paxoskv.wire.codec import to_array
from paxoskv.wire.epochs import NOTICE
from paxoskv.wire.frames import FrameBuffer, encode_requests, open_replies, open_requests
from paxoskv.wire.greeting import decode_hello, encode_hello

ROUND_TRIP: Final = 0.001
STRANGER: Final = b"stranger" * 2

SITE: Final = ContextVar("site", default="")
"""Where the current task runs. This tells apart the clients that share an id, or hide theirs."""

_PIECE: Final = 10_000  # bytes that are carried at a time
_Pipe: TypeAlias = trio.StapledStream[Any, Any]


class Frame(NamedTuple):
    """A frame that a client has sent."""

    client: bytes
    epoch: int
    number: int
    requests: list[Any]
    chosen: list[list[int]]


class Member:
    """An acceptor, and the way to it.

    Args:
        identity: its identity.
        nursery: where it runs.
        keep: how many versions of a key it keeps.
        storage: what it remembers.

    Attributes:
        host: the acceptor.
        identity, storage: the arguments.
        address: where clients look for it, by its identity.
        delay: how much later its answers arrive, in seconds.
        distances: for the id or the ``SITE`` of each distant client, how many more seconds data
            takes each way.
        uplink: how many bytes a second it takes from a client that connects from now on.
        downlink: how many bytes a second it sends to each client.
        buffered: whether a tunnel takes all at once that then passes the slow ``uplink``.
        cut_off: whether all data vanishes on its way, while connections stay open.
        serve: serves a connection; the test may replace this.
        tried: when clients have tried to connect.
        frames: what clients have sent to it so far.
        answered: how many bytes it has sent so far.
    """

    def __init__(
        self, identity: Identity, nursery: trio.Nursery, keep: int, storage: Memory
    ) -> None:
        self.identity = identity
        self.storage = storage
        self.address = str(identity.address)
        self.delay = ROUND_TRIP
        self.distances: dict[bytes | str, float] = {}
        self.uplink = math.inf
        self.downlink = math.inf
        self.buffered = False
        self.cut_off = False
        self.tried: list[float] = []
        self.frames: list[Frame] = []
        self.answered = 0
        self.host = Host(identity, storage, keep)
        self.serve: Callable[[trio.abc.Stream], Awaitable[object]] = Server(self.host).handle
        self._nursery = nursery
        self._connections: dict[trio.CancelScope, list[bytes]] = {}  # each with its client's id
        self._isolated: dict[bytes, float] = {}  # until when
        self._away = False
        self._awake = trio.Event()
        self._awake.set()

    @property
    def requests(self) -> list[Any]:
        """What clients have asked it so far, as arrays."""
        return [request for frame in self.frames for request in frame.requests]

    def set_distance(self, kv: KV, seconds: float) -> None:
        """Let data between it and a client take so many more seconds each way."""
        self.distances[kv._client.cluster.me] = seconds

    def stop(self) -> None:
        """Break all connections, and refuse new ones."""
        self._away = True
        self.cut()

    def start(self) -> None:
        """Accept connections again."""
        self._away = False

    def cut(self) -> None:
        """Break all connections. Clients may connect again."""
        for connection in self._connections:
            connection.cancel()

    def isolate(self, kv: KV, seconds: float) -> None:
        """Break the connections of one client, and for so long, each new one at its greeting."""
        me = kv._client.cluster.me
        self._isolated[me] = trio.current_time() + seconds
        for connection, client in self._connections.items():
            if me in client:
                connection.cancel()

    def freeze(self) -> None:
        """Let it do nothing more, as a process that was stopped. Connections stay open."""
        self._awake = trio.Event()

    def thaw(self) -> None:
        """Let it go on where it was frozen."""
        self._awake.set()

    def run_short_of_space(self) -> None:
        """Let it tell its clients that its disk is nearly full."""
        self.host.space.is_short = True
        for callback in self.host.space.on_change:
            callback()

    async def ask(self, *requests: Request, client: bytes = STRANGER) -> list[Reply | None]:
        """Ask it something, as the client with this id, and return its replies."""
        arrays = [to_array(request, client) for request in requests]
        with await self.connect() as stream:
            await stream.receive()  # its greeting
            await stream.send_all(
                encode_hello(client) + encode_requests(0, arrays, epoch=self.host.acceptor.epoch)
            )
            (payload,) = FrameBuffer().feed(await stream.receive())
        _, replies, _ = open_replies(payload)
        return [replies.get(index) or implicit_reply(array) for index, array in enumerate(arrays)]

    async def knows(self, key: str, ver: int) -> bool:
        """Return whether it knows what is chosen for a version."""
        (reply,) = await self.ask(Read(Instance(key, ver)))
        return isinstance(reply, Chosen)

    async def connect(self) -> Stream:
        """Connect to it, as `dial` does."""
        await trio.lowlevel.checkpoint()
        self.tried.append(trio.current_time())
        if self._away:
            raise refused()
        slow = self.uplink < math.inf and not self.buffered
        ours, outside = lockstep_stream_pair() if slow else memory_stream_pair()
        inside, theirs = memory_stream_pair()
        self._nursery.start_soon(self._serve, theirs)
        connection = trio.CancelScope()
        self._connections[connection] = []  # now, or a cut before the task runs would miss it
        self._nursery.start_soon(self._carry, outside, inside, connection)
        return Stream.over(ours)

    async def _serve(self, stream: trio.StapledStream[Any, Any]) -> None:
        await self.serve(stream)
        stream.send_stream.close()

    async def _carry(self, outside: _Pipe, inside: _Pipe, connection: trio.CancelScope) -> None:
        """Carry data both ways until an end is closed, or the connection is cut."""
        with connection:
            async with trio.open_nursery() as nursery:
                client = self._connections[connection]  # its id, once it has said hello
                note = self._noter(client)
                nursery.start_soon(self._pump, outside, inside, note, connection, client)
                nursery.start_soon(self._pump, inside, outside, None, connection, client)
        del self._connections[connection]
        for pipe in (outside, inside):
            pipe.send_stream.close()
            pipe.receive_stream.close()

    async def _pump(
        self,
        source: _Pipe,
        sink: _Pipe,
        note: Callable[[bytes], None] | None,
        connection: trio.CancelScope,
        client: list[bytes],
    ) -> None:
        """Carry data one way. Of a nearby client, only the answers are delayed."""
        coming, come = trio.open_memory_channel[tuple[float, bytes]](math.inf)

        async def arrive() -> None:
            async for due, data in come:  # each needless checkpoint slows down many tests
                if due > trio.current_time():
                    await trio.sleep_until(due)
                if not self._awake.is_set():
                    await self._awake.wait()
                await sink.send_all(data)

        with suppress(trio.BrokenResourceError), unwrapped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(arrive)
                if note is not None and not self.uplink:
                    await trio.sleep_forever()
                while data := bytes(await source.receive_some(_PIECE)):
                    if self.cut_off:
                        continue
                    names = [*client, SITE.get()]
                    due = trio.current_time() + sum([self.distances.get(me, 0) for me in names])
                    if note is None:
                        self.answered += len(data)
                        coming.send_nowait((due + self.delay, data))
                        if self.downlink < math.inf:
                            await trio.sleep(len(data) / self.downlink)
                    else:
                        note(data)
                        if client and trio.current_time() < self._isolated.get(client[0], 0):
                            break
                        coming.send_nowait((due, data))
                        if self.uplink < math.inf:
                            await trio.sleep(len(data) / self.uplink)
                if note is None:
                    coming.close()  # a member's farewell arrives before the end of its connection
                else:
                    nursery.cancel_scope.cancel()
        connection.cancel()

    def _noter(self, client: list[bytes]) -> Callable[[bytes], None]:
        """Return a function that notes the frames in what a client sends on a connection."""
        buffer = FrameBuffer()

        def note(data: bytes) -> None:
            for payload in buffer.feed(data):
                if payload.startswith(NOTICE):
                    continue
                if client:
                    self.frames.append(Frame(client[0], *open_requests(payload)))
                else:
                    client.append(decode_hello(payload).client)

        return note


class Network:
    """Acceptors to which all clients connect in memory.

    Attributes:
        at: the acceptor at each address. At all others, connections are refused.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self.at: dict[Address, Member] = {}
        self._nursery = nursery

    def run(
        self,
        identity: Identity,
        *,
        at: Address | None = None,
        keep: int = DEFAULT_KEEP,
        storage: Memory | None = None,
    ) -> Member:
        """Run an acceptor, at the address in its identity or at another one."""
        member = Member(identity, self._nursery, keep, storage or Memory())
        self.at[at or identity.address] = member
        return member

    async def dial(self, address: Address) -> Stream:
        """Connect to an address."""
        if address in self.at:
            return await self.at[address].connect()
        await trio.lowlevel.checkpoint()
        raise refused()

    async def connect(self, endpoints: list[Endpoint], port: int) -> tuple[Stream, Endpoint]:
        """Connect to the first of the addresses of a host."""
        return await self.dial(Address(endpoints[0][1], port)), endpoints[0]


async def _itself(host: str, **_: object) -> Resolved:
    """Look up a name: in memory, each is its own address."""
    return Resolved([(0, host)])


def refused() -> OSError:
    """Return the error of an address where nobody listens."""
    return OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))


@asynccontextmanager
async def in_memory() -> AsyncIterator[Network]:
    """Let all clients connect in memory. Nobody is there yet."""
    async with trio.open_nursery() as nursery:
        network = Network(nursery)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("paxoskv.net.dial.look_up", _itself)
            patch.setattr("paxoskv.net.dial._connect", network.connect)
            yield network
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def network(n: int = 3, keep: int = DEFAULT_KEEP) -> AsyncIterator[list[Member]]:
    """Run a cluster to which all clients connect in memory."""
    identities = new_cluster([Address(f"member{number}", 1) for number in range(n)])
    async with in_memory() as all_members:
        yield [all_members.run(identity, keep=keep) for identity in identities]
