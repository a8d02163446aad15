"""Purges on disk: they survive crashes, and free their rows."""

from __future__ import annotations

from contextlib import closing, suppress
from random import Random

import pytest
import trio

from paxoskv import ProtocolError
from paxoskv._base.identity import Address, Epoch, new_cluster
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import (
    END,
    Ballot,
    Commit,
    Find,
    Instance,
    Noted,
    Prepare,
    Proposal,
    ProposalId,
)
from paxoskv.paxos.purging import Freeze, ListRange, Purge, Thaw
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import requests_payload
from paxoskv.wire.messages import Reclaim
from tests.checkers.simulation.disk import MAX_RECORD_BYTES, Disk, Killed
from tests.support.purge_bugs import catches
from tests.support.waiting import eventually

(IDENTITY,) = new_cluster([Address("a", 1)])
NAMES = "a", "b", "c", "d"


@pytest.fixture(autouse=True)
def small_journals(monkeypatch):
    monkeypatch.setattr("paxoskv.member.storage.journal.JOURNAL_FILE_BYTES", 4 * MAX_RECORD_BYTES)
    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", MAX_RECORD_BYTES)


def chosen(key, ver, value=None):
    proposal = Proposal(ProposalId(b"m" * 16, 1), value)
    return Commit(Instance(key, ver), proposal.id, proposal)


def state(host):
    keys = host.acceptor.keys
    versions = [(keys.get(name).floor, keys.get(name).latest_chosen()) for name in NAMES]
    return versions, host.frozen, keys.decided_step, host.statistics()[0]


def some_request(rng, host):
    keys, name = host.acceptor.keys, rng.choice(NAMES)
    start, end = sorted(rng.sample([*NAMES, "e"], 2))
    step = max(keys.decided_step + rng.randrange(3), 0)
    above = max(keys.get(each).reach for each in NAMES) + 2
    write = chosen(name, keys.get(name).latest + rng.choice((1, 1, 99)), rng.choice((b"v", None)))
    kept = [each for each in NAMES if start <= each < end and rng.random() < 0.4]
    refused = Prepare(Instance(name, 0), Ballot(1, IDENTITY.acceptor))
    purge = Purge(start, end, above, (*kept,))
    return rng.choice(
        (write, write, refused, purge, purge, Freeze(step, start, end, 1), Thaw(step))
    )


@pytest.mark.heavy
@catches("durable", "range-first", "erase-first")
async def test_r1_a_crash_leaves_all_of_a_request_or_nothing():
    for seed in range(25):
        rng = Random(seed)
        disk = Disk(rng, 0.0, None)
        host, model = Host(IDENTITY, disk), Host(IDENTITY, Memory())
        purges = []
        for _ in range(20):
            request, before, reply = some_request(rng, model), state(model), None
            if isinstance(request, Purge):
                purges.append(request)
                request = rng.choice(purges[-2:])  # a Purge may arrive late, or twice
            if isinstance(request, Freeze) and request.step > before[2] + 1:
                continue  # a replay may accept it, which only freezes too much
            await model.ask([request], 0)
            if rng.random() < 0.3:
                disk.doom(lambda: None)
            with suppress(Killed):
                reply = await host.ask([request], 0)
            disk.doom(None)
            if reply is None or rng.random() < 0.1:
                disk.crash(power=True)
                host = Host(IDENTITY, disk)
            if reply is None and state(host) == before:
                await host.ask([request], 0)
            assert state(host) == state(model)


async def test_a_purge_in_the_middle_of_a_checkpoint():
    disk = Disk(Random(0), 0.0, None)
    host = Host(IDENTITY, disk)
    await host.ask([chosen(name, 0) for name in "abc"], 0)
    checkpoint = Checkpoint(host.acceptor.keys, 1)
    checkpoint.write(1)
    await host.ask([Purge("a", "e", 1, ()), Purge("a", "e", 2, ())], 0)
    while checkpoint.write(1):
        pass
    checkpoint.flush()
    flushed = host.log.written
    assert (host.statistics()[0], [host.known(name) for name in NAMES]) == (0, [2] * 4)
    host.log.slow_votes.add("d")
    await host.ask([chosen("d", 3, b"v"), Purge("a", "e", 4, ("d",))], 0)
    checkpoint.end()
    assert host.log.end == flushed < host.log.written, "only durable entries are served"


async def test_a_repeated_purge_leaves_later_keys_alone():
    disk = Disk(Random(0), 0.0, None)
    host, purge = Host(IDENTITY, disk), Purge("a", "e", 1, ())
    await host.ask([purge, chosen("a", 2, b"v"), chosen("b", 2)], 0)
    keys = host.acceptor.keys
    Checkpoint(keys, 0).complete()
    await host.ask([purge], 0)
    assert not keys.changed
    assert not keys.changed.dead
    await host.ask([chosen("c", 2, b"v"), purge], 0)
    assert [host.known(name) for name in NAMES] == [2, 2, 2, 1]


async def test_r12_the_kept_keys_of_purges_count_towards_a_checkpoint(monkeypatch):
    monkeypatch.setattr("paxoskv.member.storage.purging.MAX_DIRTY_KEYS", len(NAMES))
    host = Host(IDENTITY, Disk(Random(0), 0.0, None))
    await host.ask([Purge("a", "c", 1, NAMES[:2])], 0)
    assert not host.acceptor.keys.wants_checkpoint()
    await host.ask([Purge("c", "e", 1, NAMES[2:])], 0)
    assert host.acceptor.keys.wants_checkpoint()


async def test_freeing_space_after_a_purge_trims_the_change_log():
    host = Host(IDENTITY, Disk(Random(0), 0.0, None))
    host.log.slow_votes |= {"a", "b"}
    await host.ask([chosen("a", 0)], 0)
    Checkpoint(host.acceptor.keys, 1).complete()
    before = host.log.end
    await host.ask([Purge("a", "b", 1, ()), chosen("b", 0)], 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run_maintenance)
        await trio.testing.wait_all_tasks_blocked()
        await host.ask([Reclaim()], 0)
        await eventually(lambda: host.log.read(0) is None and host.log.end > before, 0.05)
        nursery.cancel_scope.cancel()
    assert host.log.read(before) == b"b\xff0\xff"
    assert b"a\xff0\xff" not in dict(host.acceptor.keys.rows.rows(b"")).values()


async def test_no_row_of_a_purged_key_stays(tmp_path, engine):
    (path,) = init_cluster(tmp_path / "cluster", [Address("a", 1)])
    versions = {"j/one": [0], "j/two": [0, 1], "j/gap": [0, 999]}
    written = [chosen(key, ver) for key in versions for ver in versions[key]]
    for requests in written, [Purge("j", "k", 1000, ()), Find("j/one", END)], [Find("j", END)]:
        with hold_directory(path) as held, closing(held.disk()) as disk:
            host = Host(held.identity, disk)
            reply = await host.ask(requests, 0)
            rows = dict(host.acceptor.keys.rows.rows(b""))
    assert [name for name in rows if b"j/" in name] == []
    assert reply.ver == 1000


async def test_freezes_add_up_and_bad_ones_are_refused():
    host = Host(IDENTITY, Memory())
    for bad in Purge("", "a", 1, ()), Freeze(0, "b", "a", 1), ListRange("a", "a"):
        with pytest.raises(ProtocolError):
            await host.ask([bad], 0)
    await host.ask([Freeze(0, "a", "b", 1), Freeze(0, "c", "d", 1), Freeze(1, "x", "y", 1)], 0)
    assert host.frozen == Freeze(0, "a", "d", 1)
    host.enter(Epoch(1, IDENTITY.members, IDENTITY.members))
    assert await host.ask([Thaw(0), Freeze(1, "a", "b", 1)], 1) == Noted()


async def test_r9_a_frame_waits_until_the_step_that_holds_it_is_decided(autojump_clock):
    host = Host(IDENTITY, Memory())
    await host.ask([Thaw(0), Freeze(1, "a", "b", 1)], 0)
    async with trio.open_nursery() as waiting:
        waiting.start_soon(host.prepare, requests_payload(0, [to_array(Find("a", END), b"")]))
        # A second coordinator repeats the last decision, and then widens the freeze.
        for request in Thaw(0), Freeze(1, "c", "d", 1), Thaw(1):
            await trio.sleep(0.1)
            assert waiting.child_tasks
            await host.ask([request], 0)
