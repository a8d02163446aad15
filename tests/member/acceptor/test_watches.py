"""What clients watch, as an acceptor keeps it: who waits costs little, and is answered once."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv._base.identity import Address, new_cluster
from paxoskv.errors import StoreError
from paxoskv.limits import KIB, MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.acceptor.watches import ConnectionWatches
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import (
    NO_TOP,
    Commit,
    Instance,
    LatestChosen,
    Proposal,
    ProposalId,
    Reply,
    Request,
)
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import FrameBuffer, encode_requests, open_replies, requests_payload
from paxoskv.wire.greeting import encode_hello
from paxoskv.wire.messages import Changes, Follow, Forget, Pass, Turn, Watch
from tests.support.waiting import eventually

from .serving import ME, SlowDisk, accept, serving

YOU = b"y" * 16
NOTHING = LatestChosen(NO_TOP, None)


class Client:
    """A client on a connection of its own, which reads only when it is told to."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._buffer = FrameBuffer()
        self._answers: Iterator[bytes] = iter(())

    async def say(self, number: int, *requests: Request) -> None:
        """Send a frame."""
        arrays = [to_array(request, ME) for request in requests]
        await self._stream.send_all(encode_requests(number, arrays))

    async def receive(self) -> tuple[int, Reply | None]:
        """Return the number of the next answer, and its first reply."""
        with trio.fail_after(10):
            while (payload := next(self._answers, None)) is None:
                self._answers = self._buffer.feed(await self._stream.receive_some())
        number, replies, _ = open_replies(payload)
        return number, replies.get(0)


@asynccontextmanager
async def connected(host: Host) -> AsyncIterator[Client]:
    """Connect a client to an acceptor."""
    ours, theirs = map(trio.SocketStream, trio.socket.socketpair())
    async with trio.open_nursery() as nursery, ours:
        nursery.start_soon(Server(host).handle, theirs)
        await ours.send_all(encode_hello(ME))
        await ours.receive_some()
        yield Client(ours)


@pytest.fixture
async def host() -> Host:
    return Host(new_cluster([Address("a", 1)])[0], Memory())


def commit(key: str, ver: int, value: bytes = b"") -> Commit:
    """Return what tells an acceptor that a value is chosen."""
    id_ = ProposalId(ME, ver + 1)
    return Commit(Instance(key, ver), id_, Proposal(id_, value))


async def test_a_watch_is_answered_once_a_newer_version_is_known(host: Host) -> None:
    async with connected(host) as client:
        await client.say(0, Watch("foo", NO_TOP))
        await client.say(1, Watch("foo", 3))
        await client.say(2, Watch("bar", NO_TOP))
        for ver, answered in ((0, [0]), (2, []), (1, []), (5, [1])):
            await host.learn([commit("foo", ver)])
            for number in answered:
                assert await client.receive() == (
                    number,
                    LatestChosen(ver, commit("foo", ver).proposal),
                )
        await client.say(3, Watch("foo", 4))
        assert (await client.receive())[0] == 3, "it is known already"
        assert host.watches.keys() == {"bar"}


async def test_a_watch_that_the_client_forgets_is_answered_too(host: Host) -> None:
    async with connected(host) as client:
        await client.say(0, Watch("foo", NO_TOP))
        await client.say(1, Forget(0))
        await client.say(2, Forget(7))
        answers = dict([await client.receive() for _ in range(3)])
        assert answers[0] == NOTHING
        assert answers.keys() == {0, 1, 2}
        assert not host.watches


async def test_a_client_that_is_gone_watches_nothing(host: Host) -> None:
    async with connected(host) as client:
        for number in range(10):
            await client.say(number, Watch(f"key {number % 3}", NO_TOP))
        await wait_all_tasks_blocked()
        assert len(host.watches) == 3
        await host.learn([commit("key 0", 0)])
    assert not host.watches
    assert host.watches.count == 0


async def test_a_frame_that_is_taken_while_its_connection_ends_leaves_no_watch(host: Host) -> None:
    """The task that answers watches may end before the one that receives frames."""
    watches = ConnectionWatches(host.watches)
    watches.close()
    assert not watches.add(0, Watch("foo", NO_TOP))
    assert host.watches.count == 0


async def test_a_follow_that_is_forgotten_has_no_gap_however_busy_other_keys_were(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.member.acceptor._feed.MAX_FEED_KEYS", 4)
    async with connected(host) as client:
        await client.say(0, Follow("a/", b"", 0))
        _, first = await client.receive()
        assert isinstance(first, Changes)
        await client.say(1, Follow("a/", first.incarnation, first.offset))
        await client.say(2)
        await client.receive()
        await host.learn([commit(f"b/{number}", 0) for number in range(10)])
        await client.say(3, Forget(1))
        answers = dict([await client.receive() for _ in range(2)])
        assert answers[1] == Changes(first.incarnation, first.offset + 10, ())


async def fail_and_recover(host: Host) -> None:
    """Lose what is not on disk. The journal is replayed in a real thread."""
    keys = host.acceptor.keys
    host.fail(StoreError("the disk is full"))
    await eventually(lambda: host.acceptor.keys is not keys)


async def test_a_commit_that_a_disk_failure_has_lost_is_news_again(small_journal: None) -> None:
    async with serving(SlowDisk()) as acceptor:
        host = acceptor.host
        begin = host.reply(Follow("", b"", 0))
        host.answer(ME, requests_payload(0, [to_array(commit("foo", 0), ME)]))
        await fail_and_recover(host)
        without = host.reply(Follow("", begin.incarnation, begin.offset))
        assert not without.items
        await host.learn([commit("foo", 0)])
        changes = host.reply(Follow("", without.incarnation, without.offset))
        assert changes.items == (("foo", 0, commit("foo", 0).proposal),)


async def test_a_replay_after_a_disk_failure_wakes_no_watch(small_journal: None) -> None:
    """The replay goes through old versions, in a thread that must not touch trio's tasks."""
    async with serving(SlowDisk()) as acceptor:
        host = acceptor.host
        await host.learn([commit("foo", 0), commit("foo", 1)])
        begin = host.reply(Follow("", b"", 0))
        async with connected(host) as client:
            await client.say(0, Follow("", begin.incarnation, begin.offset))
            await eventually(lambda: host.watches.count)
            await fail_and_recover(host)
            with pytest.raises(StoreError, match="the disk is full"):
                await client.receive()


async def test_a_replay_after_a_disk_failure_passes_no_turn(small_journal: None) -> None:
    async with serving(SlowDisk()) as acceptor:
        host, first, second = acceptor.host, await acceptor.connect(), await acceptor.connect(YOU)
        await first.ask(accept("foo"), Pass("foo"))
        await first.ask(Turn("foo", 60_000))
        await second.send(Turn("foo", 60_000))
        await wait_all_tasks_blocked()
        await fail_and_recover(host)
        assert not host.writer_queues


async def test_r12_if_there_are_too_many_the_next_is_answered_at_once(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.member.acceptor.watches.MAX_WATCHES", 2)
    async with connected(host) as client, connected(host) as other:
        for number in range(3):
            await client.say(number, Watch("foo", NO_TOP))
        assert await client.receive() == (2, NOTHING)
        await other.say(0, Watch("foo", NO_TOP))
        assert await other.receive() == (0, NOTHING)
        await client.say(3, Forget(0))
        assert {(await client.receive())[0], (await client.receive())[0]} == {0, 3}
        await other.say(1, Watch("foo", NO_TOP))
        await host.learn([commit("foo", 0)])
        assert (await other.receive())[0] == 1


async def test_r12_ten_thousand_watches_take_little_memory(host: Host) -> None:
    count = 1000
    async with connected(host) as client:
        await client.say(0, Watch("before", NO_TOP))
        await wait_all_tasks_blocked()
        tracemalloc.start()
        try:
            for number in range(count):
                await client.say(number + 1, Watch(f"key {number}", NO_TOP))
            await wait_all_tasks_blocked()
            assert host.watches.count == count + 1
            held, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert held / count < 4 * KIB, "200 MiB for ten thousand would be 20 KiB for each"


async def test_r12_a_client_that_does_not_read_its_news_holds_little(host: Host) -> None:
    async with connected(host) as client:
        for number in range(100):
            await client.say(number, Watch("foo", NO_TOP))
        await wait_all_tasks_blocked()
        tracemalloc.start()
        try:
            await host.learn([commit("foo", 0, bytes(MIB))])
            await wait_all_tasks_blocked(0.01)
            held, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert held < 8 * MIB
        received = {(await client.receive())[0] for _ in range(100)}
        assert received == {*range(100)}
