"""A member that is marked as damaged compacts nothing, and keeps serving its intact keys."""

from __future__ import annotations

import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from paxoskv._base.tasks import unwrapped
from paxoskv.errors import StoreDamaged
from paxoskv.limits import MIB
from paxoskv.member.acceptor import _upkeep
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage._rocks import COMPACTION_TRIGGER
from paxoskv.member.storage.disk import STORE
from paxoskv.member.storage.engines import Engine, open_store
from paxoskv.member.storage.scrub_record import ScrubRecord
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from paxoskv.wire.messages import Reclaim, Reclaimed
from tests.conftest import needs_rocksdict
from tests.member.acceptor.serving import ME

from .scrubbed import BAD, GOOD, directory, overwrite, scrub_for, started

__all__ = ["directory"]

only_rocksdb = pytest.mark.parametrize(
    "engine", [pytest.param(Engine.ROCKSDB, marks=needs_rocksdict)], indirect=True
)
REASON = "a damaged store is not compacted"
VALUE = bytes(15_000)  # RocksDB merges tiny tables only with each other, not with the damaged one


def tables(directory: Path) -> set[Path]:
    return {*(directory / STORE).glob("*.sst")}


def damage(directory: Path) -> None:
    overwrite(directory, GOOD, BAD)
    ScrubRecord(directory).note_damage()


async def write(host: Host, ver: int, value: bytes | None = VALUE) -> None:
    proposal = Proposal(ProposalId(ME, 100 + ver), value)
    await host.learn([Commit(Instance("key 00", ver), proposal.id, proposal)])


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Host]:
    with started(directory) as host, unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run_maintenance)
            await trio.sleep(0.1)
            yield host
            nursery.cancel_scope.cancel()


async def let_compaction_run(until: Callable[[], bool]) -> None:
    """Wait for a condition, in real time too: RocksDB's thread ignores the virtual clock."""
    deadline = time.monotonic() + 30
    while not until():
        assert time.monotonic() < deadline, "the condition never came true"
        time.sleep(0.01)  # noqa: ASYNC251
        await trio.sleep(1)


async def test_it_serves_after_each_restart(directory):
    damage(directory)
    before = tables(directory)
    for ver in range(1, COMPACTION_TRIGGER):  # each adds two tables
        with started(directory) as host:
            assert host.known("key 00") == ver - 1
            await write(host, ver)
            host.stop()
    assert before <= tables(directory)


@only_rocksdb
async def test_a_compaction_that_finds_the_damage_first_is_the_last(directory):
    overwrite(directory, GOOD, BAD)

    async def write_and_save() -> None:
        async with running(directory) as host:
            for ver in range(1, COMPACTION_TRIGGER + 1):
                await write(host, ver)
                host.request_checkpoint()
                await trio.sleep(5)
            await let_compaction_run(until=lambda: False)

    with pytest.raises(StoreDamaged):
        await write_and_save()
    assert ScrubRecord(directory).is_damaged
    for _ in range(3):
        async with running(directory) as host:
            await write(host, host.known("key 00") + 1)
            with trio.fail_after(60):
                await host.mark_filled()  # it waits for checkpoints, as another's catch-up does


@only_rocksdb
async def test_too_many_tables_name_the_damage_until_the_mark_goes(directory, caplog):
    damage(directory)
    async with running(directory) as host:
        for ver in range(1, 25):
            await write(host, ver)
            host.request_checkpoint()
            await trio.sleep(5)
        (complaint,) = caplog.messages
        assert f"20 tables that wait for compaction: {REASON}" in complaint
        assert host.known("key 00") == 24
        overwrite(directory, BAD, GOOD)
        await scrub_for(host, 60)
        await let_compaction_run(until=lambda: "saves again" in caplog.text)
    assert len(tables(directory)) < COMPACTION_TRIGGER


@only_rocksdb
async def test_its_start_does_not_wait_for_a_compaction_on_a_full_disk(directory, monkeypatch):
    with closing(open_store(directory / STORE, is_damaged=True)) as rows:
        for _ in range(COMPACTION_TRIGGER):
            rows.write([(b"a", b"")])
            rows.flush()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (2**30, 0, 20 * MIB))
    monkeypatch.setattr(time, "sleep", Mock(side_effect=AssertionError("it waits")))
    open_store(directory / STORE, is_damaged=True).close()


@only_rocksdb
async def test_deletions_add_no_tables(directory, monkeypatch):
    monkeypatch.setattr(_upkeep, "MAX_OBSOLETE_ROWS", 1)
    damage(directory)
    async with running(directory) as host:
        before = tables(directory)
        await write(host, 1, None)
        await trio.sleep(5 * _upkeep.OBSOLETE_INTERVAL)
        assert tables(directory) == before


async def test_it_refuses_to_free_space_until_the_mark_goes(directory):
    damage(directory)
    async with running(directory) as host:
        reply = await host.ask([Reclaim()], host.acceptor.epoch)
        assert (reply.done, reply.problem.partition(";")[0]) == (True, REASON)
        await trio.sleep(60)
        overwrite(directory, BAD, GOOD)
        await scrub_for(host, 60)
        for expected in Reclaimed(done=False), Reclaimed(done=True):
            assert await host.ask([Reclaim()], host.acceptor.epoch) == expected
            await trio.sleep(30)
