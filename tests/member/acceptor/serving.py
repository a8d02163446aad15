"""A server on a disk that does what the test wants, and clients that may send it anything.

Clients connect in memory. So with a mock clock, no test depends on the speed of the machine.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

import cbor2
import trio
from trio.testing import lockstep_stream_pair, memory_stream_pair, wait_all_tasks_blocked

from paxoskv._base.identity import Address, Identity, new_cluster
from paxoskv.limits import (
    MAX_CONNECTIONS,
)
from paxoskv.member.acceptor import _group_commit
from paxoskv.member.acceptor.host import Host, Storage
from paxoskv.member.server.server import Server
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys, Memory
from paxoskv.member.storage.records import COUNT, JOURNAL
from paxoskv.paxos.messages import (
    Accept,
    Ballot,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
    Reply,
    Request,
)
from paxoskv.paxos.requests import implicit_reply
from paxoskv.wire.codec import to_array
from paxoskv.wire.epochs import NOTICE
from paxoskv.wire.frames import FrameBuffer, encode_requests, open_replies
from paxoskv.wire.greeting import decode_greeting, encode_hello
from tests.member.storage import disks

ME = b"m" * 16
IDENTITY: Identity
(IDENTITY,) = new_cluster([Address("127.0.0.1", 1)])


def accept(key: str, ver: int = 0, value: bytes = b"v", n: int = 1, me: bytes = ME) -> Accept:
    """Return an Accept of this client."""
    return Accept(Instance(key, ver), Ballot(n, me), Proposal(ProposalId(me, n), value))


class SlowDisk(disks.Disk):
    """The disk of an acceptor, where the test decides when a sync ends, and how.

    The files of the journal are small, so ``MAX_RECORD_BYTES`` there must be patched.

    Attributes:
        broken: what opening it raises, or None.
        syncs: how often the journal was synced.
    """

    def __init__(self) -> None:
        super().__init__(Random(1), 64 * disks.PAGE, self._interrupt)
        self._failing: tuple[str, ...] = ()
        self.broken: Exception | None = None
        self.syncs = 0
        self._held: tuple[str, ...] = ()
        self._going_on = trio.Event()
        rows = self.open_rows()
        rows.write([(COUNT, cbor2.dumps(0)), (JOURNAL, bytes(8))])
        rows.flush()

    def _interrupt(self, access: str) -> None:
        self.syncs += access == "sync"
        if access in self._failing:
            raise OSError(errno.EIO, "Input/output error")

    def open(self) -> tuple[Keys, Journal]:
        """Open what the acceptor has on disk, as ``Storage`` says."""
        if self.broken is not None:
            raise self.broken
        return Keys(self.open_rows()), self.open_journal(b"a secret")

    def hold(self, *functions: str) -> None:
        """Let these functions wait until :meth:`go_on`, by default the one that syncs."""
        self._held = functions or ("sync",)

    def go_on(self) -> None:
        """Let all go on that wait for the disk."""
        self._held = ()
        self._going_on.set()
        self._going_on = trio.Event()

    def fail(self, *accesses: str) -> None:
        """Let these accesses fail from now on, those to the journal by default."""
        self._failing = accesses or ("write", "sync")

    def mend(self) -> None:
        """Let nothing fail any more."""
        self._failing, self.broken = (), None

    @contextmanager
    def used(self) -> Iterator[None]:
        """Let all threads of a block wait for this disk."""

        async def run_sync(function: Callable[..., Any], *args: Any, limiter: object) -> Any:
            if function.__name__ in self._held:
                await self._going_on.wait()
            return function(*args)

        with (
            patch.object(trio.to_thread, "run_sync", run_sync),
            patch.object(_group_commit, "QUICK_FLUSH", 0.0),  # always in a thread
        ):
            yield


class Peer:
    """A connection to the server.

    Attributes:
        stream: the connection. The greetings were exchanged.
        me: the id with which it greeted.
    """

    def __init__(self, stream: trio.StapledStream[Any, Any], me: bytes) -> None:
        self.stream = stream
        self.me = me
        self._number = 0
        self._buffer = FrameBuffer()
        self._payloads: list[bytes] = []

    async def receive(self) -> bytes:
        """Receive the payload of one frame."""
        while not self._payloads:
            data = await self.stream.receive_some()
            assert data, "the acceptor closed the connection"
            self._payloads += self._buffer.feed(data)
        return self._payloads.pop(0)

    async def send(self, *requests: Request, chosen: Sequence[Sequence[int]] = ()) -> int:
        """Send a frame of requests, and return its number."""
        self._number += 1
        arrays = [to_array(request, self.me) for request in requests]
        await self.stream.send_all(encode_requests(self._number, arrays, chosen))
        return self._number

    async def parts(self) -> list[dict[int, Reply]]:
        """Receive an answer, part by part: the replies that are not the usual ones."""
        parts, more = [], True
        while more:
            payload = await self.receive()
            if payload.startswith(NOTICE):  # a sign of progress, on a busy machine
                continue
            _, replies, more = open_replies(payload)
            parts.append(replies)
        return parts

    async def ask(self, *requests: Request) -> list[Reply | None]:
        """Send a frame of requests, and return the replies."""
        await self.send(*requests)
        return await self.replies(*requests)

    async def replies(self, *requests: Request) -> list[Reply | None]:
        """Receive the replies to the requests of a frame."""
        replies = {at: reply for part in await self.parts() for at, reply in part.items()}
        arrays = [to_array(request, self.me) for request in requests]
        return [replies.get(at) or implicit_reply(array) for at, array in enumerate(arrays)]

    async def is_silent(self) -> bool:
        """Return whether the acceptor says nothing, although it has done all that it can."""

        async def listen() -> None:
            self._payloads.append(await self.receive())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        return not self._payloads

    async def is_dropped(self) -> bool:
        """Return True once the acceptor has closed the connection."""
        try:
            while await self.stream.receive_some():
                pass
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        return True


class Serving:
    """A server that runs.

    Attributes:
        server: the server.
        host: its acceptor.
    """

    def __init__(self, server: Server, nursery: trio.Nursery) -> None:
        self.server = server
        self.host = server.host
        self._nursery = nursery

    def open(self, *, reads: bool = True, socket: bool = False) -> trio.StapledStream[Any, Any]:
        """Connect to it, and say nothing.

        Args:
            reads: whether what it sends is taken at once. If not, it waits until that is read.
            socket: whether the connection is a real one.
        """
        ours: Any
        theirs: Any
        if socket:
            ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
        else:
            ours, theirs = memory_stream_pair() if reads else lockstep_stream_pair()
        self._nursery.start_soon(self.server.handle, theirs)
        return ours

    async def connect(self, me: bytes = ME, **how: bool) -> Peer:
        """Connect to it as the client with this id. The other arguments are those of `open`."""
        peer = Peer(self.open(**how), me)
        assert decode_greeting(await peer.receive()).acceptor == self.host.identity.acceptor
        await peer.stream.send_all(encode_hello(me))
        return peer


@asynccontextmanager
async def serving(
    storage: Storage | None = None, connections: int = MAX_CONNECTIONS
) -> AsyncIterator[Serving]:
    """Serve an acceptor, by default one without a disk, for an ``async with`` block."""
    server = Server(Host(IDENTITY, storage or Memory()), connections)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.host.run_maintenance)
        yield Serving(server, nursery)
        nursery.cancel_scope.cancel()


async def vote(host: Host, client: bytes, ver: int) -> None:
    """Let a client ask for a vote, and wait until that is on disk."""
    prepare = Prepare(Instance("foo", ver), Ballot(1, client))
    frame = encode_requests(ver, [to_array(prepare, client)])
    host.answer(client, frame[4:])
    await host.durable(client)
