"""When an acceptor syncs its journal in a thread, when in the event loop, and what it logs."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from paxoskv.errors import StoreError
from paxoskv.member.acceptor import _group_commit
from paxoskv.member.acceptor._group_commit import QUICK_FLUSH
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.journal import Journal

from .serving import IDENTITY, SlowDisk, vote


async def test_a_slow_disk_syncs_in_a_thread_until_one_sync_is_quick(
    mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 4096)
    host = Host(IDENTITY, SlowDisk())
    slow = 20 * QUICK_FLUSH
    durations = [slow, slow, slow, 0.0, 0.0, slow, slow]
    remaining = iter(durations)
    threaded: list[int] = []

    async def run_sync(function: Callable[[], None], limiter: object) -> None:
        threaded.append(ver)
        function()

    def sync(journal: Journal) -> None:
        real_sync(journal)
        mock_clock.jump(next(remaining))

    real_sync = Journal.sync
    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
    monkeypatch.setattr(Journal, "sync", sync)
    for ver in range(len(durations)):
        await vote(host, b"0" * 16, ver)
    assert threaded == [0, 1, 2, 3, 6]


@pytest.mark.parametrize("quick", [0.0, 1e9], ids=["in a thread", "in the event loop"])
async def test_the_log_says_how_long_a_slow_sync_took(
    mock_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    quick: float,
) -> None:
    async def logged(*durations: float) -> list[float]:
        caplog.clear()
        for each in durations:
            stalls.append(each)
            await vote(host, b"0" * 16, len(stalls))
        return [*map(float, re.findall(r"its disk is slow: .* took (\S+) s", caplog.text))]

    def sync(journal: Journal) -> None:
        mock_clock.jump(stalls[-1])
        real_sync(journal)

    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 4096)
    stalls: list[float] = []
    host, real_sync = Host(IDENTITY, disk := SlowDisk()), Journal.sync
    monkeypatch.setattr(Journal, "sync", sync)
    with disk.used(), monkeypatch.context() as patch:
        patch.setattr(_group_commit, "QUICK_FLUSH", quick)
        assert await logged(0.0, 0.9) == []
        assert await logged(1.5, 1.5, 2.5, 20.0, 30.0) == [1.5, 20.0]
        assert await logged(*[7.0] * 14) == [7.0, 7.0], "one a minute"
        disk.fail("sync")
        with pytest.raises(StoreError):
            await logged(45.0)
    assert "took 45.0 s" in caplog.text
