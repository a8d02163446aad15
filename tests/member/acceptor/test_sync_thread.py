"""When an acceptor syncs its journal in a thread, and when in the event loop."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from paxoskv.limits import QUICK_FLUSH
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
