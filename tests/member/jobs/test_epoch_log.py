"""An acceptor that was removed while it was down exits, and says who the members are now."""

from __future__ import annotations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv._base.identity import Address, Epoch, Member
from paxoskv.errors import DirectoryError, StoreError
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.epoch_log import report_epochs
from tests.member.acceptor.conftest import small_journal  # noqa: F401 - a fixture
from tests.member.acceptor.serving import SlowDisk, serving
from tests.support.waiting import eventually

OTHER = Member(b"o" * 16, Address("other", 1))


@pytest.mark.usefixtures("small_journal")
async def test_a_disk_failure_after_the_removal_does_not_change_the_message() -> None:
    async def report() -> None:
        with pytest.raises(DirectoryError, match=r"are other:1; it serves no requests\. Stop"):
            await report_epochs(host, background)

    async with serving(SlowDisk()) as acceptor, trio.open_nursery() as nursery:
        host, background = acceptor.host, Background(acceptor.host)
        nursery.start_soon(report)
        await wait_all_tasks_blocked()
        host.enter(Epoch(2, (OTHER,)))
        host.fail(StoreError("the disk is full"))
        await eventually(lambda: not host.membership.is_removed)
        background.removed.set()
