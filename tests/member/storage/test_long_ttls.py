"""A long TTL ends although its member restarts, with a real store of either engine."""

from __future__ import annotations

from contextlib import closing

import pytest
import trio

from paxoskv import leases
from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.tasks import background_nursery
from paxoskv.member.acceptor._upkeep import OBSOLETE_INTERVAL
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.disk import Disk
from tests.member.jobs.steps import commit
from tests.support.directories import copy_in_use

(IDENTITY,) = new_cluster([Address("127.0.0.1", 1)])
DAY = 86400


@pytest.mark.heavy
@pytest.mark.parametrize("crashes", [False, True])
async def test_thirty_days_end_after_thirty_days_of_weekly_restarts(
    engine, tmp_path, monkeypatch, crashes
):
    ahead = 0.0  # of the machine's clock, which lets days pass at once
    monkeypatch.setattr(leases, "now", lambda: trio.current_time() + ahead)
    (directory := tmp_path / "first").mkdir()
    Disk.create(directory, IDENTITY)
    expired = []
    for week, days in enumerate([7, 7, 7, 7, 1.9, 0.2]):
        ahead = (-1) ** week * 400.0 * DAY  # after a reboot, the clock may show anything
        with closing(Disk(directory, IDENTITY)) as disk:
            host = Host(IDENTITY, disk)
            async with background_nursery() as nursery:
                nursery.start_soon(host.run_maintenance)
                if week == 0:
                    await host.learn([commit("session", 0, 30 * DAY)])
                assert host.expiring.scan("") == "session"
                ahead += days * DAY
                await trio.sleep(2 * OBSOLETE_INTERVAL)
                expired.append(host.expiring.has_expired("session"))
            if crashes:  # a copy of the open store lacks all that is only in memory
                directory = copy_in_use(directory, tmp_path / str(week))
            else:
                host.stop()
    assert expired == [False] * 5 + [True]
