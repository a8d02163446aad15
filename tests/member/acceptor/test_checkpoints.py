"""Checkpoints that are late or fail are explained, and a clean stop ends with one."""

from __future__ import annotations

from itertools import count

import pytest
import trio
from trio.testing import MockClock

from paxoskv.errors import StoreError
from paxoskv.limits import REPAIR_INTERVAL
from paxoskv.member.acceptor import _checkpointer
from paxoskv.member.acceptor._checkpointer import CHECKPOINT_TIMEOUT
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.messages import Voted
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import requests_payload

from .serving import IDENTITY, ME, Serving, SlowDisk, accept

CHANGES = 5
"""After so many changes, the journal rotates."""


@pytest.fixture(autouse=True)
def _frequent_rotations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_checkpointer, "MAX_DIRTY_KEYS", CHANGES)


async def refusal(acceptor: Serving) -> str:
    """Write on a new connection until the acceptor refuses, and return its reason."""
    client = await acceptor.connect()
    with trio.fail_after(60), pytest.raises(StoreError) as caught:  # noqa: PT012
        for ver in range(10 * CHANGES):
            await client.ask(accept("foo", ver))
    return str(caught.value)


async def serves(acceptor: Serving) -> bool:
    await trio.sleep(1.5 * REPAIR_INTERVAL)
    client = await acceptor.connect()
    for ver in range(4 * CHANGES):
        if await client.ask(accept("bar", ver)) != [Voted(ver)]:
            return False
    return True


async def test_r12_a_backlog_is_explained_and_waited_out_with_the_store_open(
    disk: SlowDisk, acceptor: Serving, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    disk.backlog = "20 tables wait: too full"
    disk.broken = StoreError("to open it again would restart the compaction")
    assert await refusal(acceptor) == "20 tables wait: too full"
    assert trio.current_time() == CHECKPOINT_TIMEOUT
    assert await refusal(acceptor) == "20 tables wait: too full"
    assert trio.current_time() == CHECKPOINT_TIMEOUT, "later clients do not wait again"
    disk.backlog = "20 tables wait: too busy"
    await trio.sleep(1)
    assert await refusal(acceptor) == "20 tables wait: too busy"
    acceptor.host.acceptor.missed_unknown = False
    disk.backlog = None
    assert await serves(acceptor)
    assert acceptor.host.acceptor.missed_unknown, "it must catch up on what it refused"
    assert caplog.messages == [
        "cannot save, and tries again: 20 tables wait: too full",
        "cannot serve: 20 tables wait: too full",
        "cannot save, and tries again: 20 tables wait: too busy",
        "cannot serve: 20 tables wait: too busy",
        "serves again",
    ]


async def test_r12_each_flush_that_hangs_is_explained_after_a_while(
    disk: SlowDisk, acceptor: Serving, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        disk.hold("flush")
        began = trio.current_time()
        assert "waits for a checkpoint" in await refusal(acceptor)
        assert trio.current_time() == pytest.approx(began + CHECKPOINT_TIMEOUT)
        assert caplog.messages[-1].startswith("cannot serve: the journal waits for a checkpoint")
        disk.go_on()
        await trio.sleep(1)
        assert caplog.messages[-1] == "serves again"
        client = await acceptor.connect()
        await client.ask(accept("bar"))


async def test_clients_get_the_current_reason_and_the_log_each_cause_once(
    disk: SlowDisk, acceptor: Serving, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    disk.fail()
    assert "Input/output error" in await refusal(acceptor)
    tables = count()
    for cause in ["No space left"] * 3 + ["Read-only file system"] * 3:
        disk.broken = StoreError(f"{next(tables)}.sst: {cause}")
        await trio.sleep(1.5 * REPAIR_INTERVAL)
        assert await refusal(acceptor) == str(disk.broken)
    disk.mend()
    assert await serves(acceptor)
    assert caplog.messages[1:] == [
        "cannot serve: 0.sst: No space left",
        "cannot serve: 3.sst: Read-only file system",
        "serves again",
    ]


async def vote(host: Host, key: str) -> None:
    host.answer(ME, requests_payload(0, [to_array(accept(key), ME)]))
    await host.durable()


@pytest.mark.parametrize("votes", [CHANGES - 1, CHANGES + 2], ids=["idle", "in a checkpoint"])
async def test_r1_after_a_clean_stop_the_store_has_every_vote(disk: SlowDisk, votes: int) -> None:
    host = Host(IDENTITY, disk)
    names = [f"key {number}" for number in range(votes)]
    for name in names:
        await vote(host, name)
    host.stop()
    with pytest.raises(StoreError, match="stopping"):
        await vote(host, "too late")
    disk.crash(power=True)
    keys = Keys(disk.open_rows())
    assert keys.checkpointed_record == votes
    assert [name for name, key in keys.after("", "") if key.register(0).voted] == names


@pytest.mark.parametrize("access", ["save", "flush"])
async def test_r1_a_stop_that_fails_loses_nothing(disk: SlowDisk, access: str) -> None:
    host = Host(IDENTITY, disk)
    names = [f"key {number}" for number in range(CHANGES + 2)]
    for name in names:
        await vote(host, name)
    disk.fail(access)
    with pytest.raises(StoreError):
        host.stop()
    disk.crash(power=True)
    disk.mend()
    keys = Host(IDENTITY, disk).acceptor.keys
    assert [name for name, key in keys.after("", "") if key.register(0).voted] == names


async def test_a_stop_checkpoints_nothing_from_memory_after_the_disk_has_failed(
    disk: SlowDisk,
) -> None:
    host = Host(IDENTITY, disk)
    disk.fail("write")
    with pytest.raises(StoreError):
        await vote(host, "never acknowledged")
    with pytest.raises(StoreError, match="Input/output error"):
        host.stop()
    assert [*Keys(disk.open_rows()).after("", "")] == []
