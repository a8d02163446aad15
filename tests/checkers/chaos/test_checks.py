"""Each check of the chaos run passes when all is well, and fails when it is not."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from paxoskv import Entry, Unavailable, open_kv, open_local_cluster
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.fanout import FanOut
from tests.checkers.linearizability.history import Entry as Shown
from tests.checkers.linearizability.history import Operation, Outcome, Recorder
from tests.member.backup.files import make, read
from tests.support.network import network

from . import backups, checks
from .adapters import opener
from .client import Spec
from .cluster import open_cluster
from .features import Feature
from .keys import FOREIGN, MARKER, PERMANENT
from .machines import PATIENCE, Client, ending
from .proxy import open_proxy
from .watcher import Watcher


@pytest.mark.slow
async def test_leftover_watches_and_an_acceptor_that_ends_are_found(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, 1, frozenset(), seed=0) as cluster:
        (acceptor,) = cluster.acceptors
        async with cluster.open_kv() as kv, trio.open_nursery() as nursery:
            assert not await checks.leftover_watches([acceptor], patience=0)
            nursery.start_soon(anext, kv.watch("key"))
            with trio.fail_after(PATIENCE):
                while not (found := await checks.leftover_watches([acceptor], patience=0)):
                    await kv.get("key")
            assert found == ["acceptor1 holds 1 leftover watches"]
            await kv.put("key", "news")
        await acceptor.kill()
        assert not acceptor.problems
        await acceptor.start()
        acceptor.signal(signal.SIGTERM)
        await acceptor.process.wait()
        await acceptor.kill()  # too late to excuse it
        (problem,) = acceptor.problems
        assert problem.startswith("acceptor1 ended by itself with 0")


async def test_only_what_a_member_has_not_learned_is_found_among_many_distant_keys(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with network() as members, open_kv([each.address for each in members]) as kv:
        await map_concurrently(lambda n: kv.put(f"key{n}", n), range(100))
        for each in members:
            each.delay = 0.1  # one question after the other would take 30 s
        assert not await checks.unlearned(kv, patience=5)
        members[1].stop()
        async with open_kv([each.address for each in members]) as writer:
            await writer.put("missed", 1)
        members[1].start()
        assert await checks.unlearned(kv, patience=5) == [
            f"{members[1].address} does not learn Instance(key='missed', ver=0)"
        ]


@pytest.mark.slow
async def test_a_client_that_is_stuck_or_meets_an_unexpected_error_is_found(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, 1, frozenset(), seed=0) as cluster:
        spec = Spec("c", str(tmp_path), 0, Feature.SYNC, [], None, cluster.addresses, members=1)
        client = Client(spec, cluster.nursery)
        async with ending([client]), cluster.open_kv() as kv:
            await kv.put(MARKER, "stays")
            with cluster.acceptors[0].stopped():
                await client.start(seed=0, slowness=1)
                await client.finish(patience=0.1)
                await client.close()
            assert [each.partition(",")[0] for each in client.problems] == [
                "c still waits for its last calls"
            ]
            for key in ("hot", "warm", "g.gaps", "g.gone"):
                await kv.set(key, 2**53 - 1, "last")  # from now on, a put raises TooLarge
            await client.start(seed=0, slowness=1)
            with trio.fail_after(PATIENCE):
                await client.process.wait()
        assert client.problems[1].startswith("c ended by itself with 1")
        assert checks.tracebacks([cluster.acceptors[0].log]) == []
        assert len(checks.tracebacks([client.log])) == 1


@pytest.mark.processes
async def test_an_idle_sync_client_with_a_namespace_has_ended_its_watches(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, 1, frozenset(), seed=0) as cluster:
        features: list[str] = [Feature.PREFIX_WATCHES]
        spec = Spec(
            "c", str(tmp_path), 0, Feature.SYNC, features, None, cluster.addresses, members=1
        )
        client = Client(spec, cluster.nursery)
        async with ending([client]), cluster.open_kv() as kv:
            await kv.put(MARKER, "stays")
            await client.start(seed=0, slowness=1)  # this seed draws a namespace
            await client.finish()
            assert not client.problems
            assert not await checks.leftover_watches(cluster.acceptors)


async def test_values_that_stay_vanish_or_are_foreign_are_found() -> None:
    async with open_local_cluster() as cluster, open_kv(cluster.addresses, timeout=PATIENCE) as kv:
        key = f"{PERMANENT}key"
        await kv.put(key, "stays")
        written = [{"key": key, "ver": 0, "val": "stays"}]
        assert not await checks.unexpired(kv, patience=0)
        assert not await checks.lost_values(kv, written)
        assert not await checks.foreign_values(kv, [])

        await kv.put("slow", 1, ttl=3600)
        assert len(await checks.unexpired(kv, patience=0)) == 1
        await kv.delete(key)
        assert len(await checks.lost_values(kv, written)) == 1
        read = Operation("c", 0, "get", "then", 0.0, entries=[Shown("then", 0, [FOREIGN])])
        assert len(await checks.foreign_values(kv, [read])) == 1
        await kv.put("now", [FOREIGN])
        assert len(await checks.foreign_values(kv, [])) == 1


@pytest.mark.parametrize("is_prefix", [False, True])
async def test_a_watch_that_lags_is_found(is_prefix: bool) -> None:
    async with open_local_cluster() as cluster, open_kv(cluster.addresses, timeout=PATIENCE) as kv:
        recorder = Recorder("c", trio.current_time, lambda _: None)
        watcher = Watcher(kv, "key", recorder, (Unavailable,), is_prefix=is_prefix)
        for write in (lambda: kv.put("key", 1), lambda: kv.put("key", 2), lambda: kv.delete("key")):
            assert await watcher.lag() == []
            await write()
            assert await watcher.lag() == ["key"]
            await watcher.step()
        assert await watcher.lag() == []


@pytest.mark.parametrize("second", [Entry("key", 1, "again"), Entry("other", 2, "unwatched")])
async def test_a_watch_that_yields_a_wrong_entry_is_found(second: Entry) -> None:
    send, receive = trio.open_memory_channel[Entry](2)

    class Broken:
        def watch(self, key: str) -> trio.MemoryReceiveChannel[Entry]:
            return receive

    watcher = Watcher(Broken(), "key", Recorder("c", trio.current_time, lambda _: None), ())
    send.send_nowait(Entry("key", 1, "first"))
    send.send_nowait(second)
    await watcher.step()
    with pytest.raises(AssertionError):
        await watcher.step()


async def test_a_dropped_connection_stays_silent_while_a_new_one_works() -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    proxy = await open_proxy(latency=0.001)
    proxy.port = listener.socket.getsockname()[1]
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(proxy.run)
        for _ in range(2):
            outside = await trio.open_tcp_stream(*proxy.address)
            async with outside, await listener.accept() as inside:
                await outside.send_all(b"a")
                assert await inside.receive_some() == b"a"
                proxy.drop()
                await trio.testing.wait_all_tasks_blocked()
                await outside.send_all(b"b")
                proxy.heal()
                assert await inside.receive_some() == b""
                with trio.move_on_after(0.05):
                    pytest.fail(f"the client hears {await outside.receive_some()!r}")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("call", "kind"), [("put", "writes"), ("get", "reads")])
def test_a_run_with_too_few_calls_during_its_faults_is_found(call: str, kind: str) -> None:
    put, get = (
        Operation("c", 0, each, "k", 0, ended=2, outcome=Outcome.OK) for each in ("put", "get")
    )
    history, faults = [put, get] * checks.MIN_CALLS, [(1, 3), (5, 6)]
    assert not checks.idleness(history, faults)
    history.remove(last := put if call == "put" else get)
    for useless in replace(last, ended=4), replace(last, outcome=Outcome.UNKNOWN):
        (problem,) = checks.idleness([*history, useless], faults)
        assert problem.startswith(f"only {checks.MIN_CALLS - 1} {kind} ")


def test_a_backup_that_lacks_or_changes_an_acknowledged_write_is_found() -> None:
    returned = [Shown("key", 1, 7, deleted=False)]
    history = [
        Operation("c", 0, "put", "key", 1.0, ended=2.0, outcome=Outcome.OK, entries=returned)
    ]

    def problems(began: float, ver: int, value: bytes) -> int:
        return len([*backups.missing(read(make([("key", ver, value)])), began, history)])

    assert problems(3.0, 1, b"\x07") == problems(3.0, 2, b"\x08") == problems(1.5, 0, b"\x06") == 0
    assert problems(3.0, 0, b"\x06") == problems(1.5, 1, b"\x08") == 1


@pytest.mark.heavy
async def test_the_error_that_has_closed_a_client_is_reported(monkeypatch) -> None:
    open_sync = opener(Feature.SYNC, Random(0))
    async with open_local_cluster(1) as cluster:
        with pytest.raises(ZeroDivisionError):  # noqa: PT012
            async with open_sync(cluster.addresses, timeout=PATIENCE) as kv:
                monkeypatch.setattr(FanOut, "until_quorum", lambda *_: 1 / 0)
                await kv.get("key")
