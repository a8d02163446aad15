"""The members finish a reconfiguration whose coordinator has died, and are not ready until then."""

from __future__ import annotations

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from paxoskv import open_kv
from paxoskv._base.tasks import map_concurrently
from paxoskv.member.jobs.abandoned import ABANDONED_AFTER, finish_abandoned
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.epoch_log import report_epochs
from paxoskv.member.monitoring._health import Health
from paxoskv.paxos.requests import KIND, OUTLINE
from tests.client.admin.lettered import abandon, at, lettered_cluster
from tests.support.waiting import eventually, until

UNFINISHED = "a change of the members is not finished"


@asynccontextmanager
async def working(nodes):
    """Run the job on a, b and c. Yield a function that returns why each of them is not ready."""
    healths = {letter: Health(nodes[letter].host, None) for letter in "abc"}
    async with trio.open_nursery() as nursery:
        for letter, health in healths.items():
            jobs = [finish_abandoned, health.probe]
            nursery.start_soon(Background(nodes[letter].host, jobs, Random(letter)).run)
        yield lambda: [each.problem() for each in healths.values()]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("has_begun", [False, True])
async def test_r13_a_change_is_finished_without_its_dead_newcomer(
    autojump_clock, has_begun: bool
) -> None:
    async with lettered_cluster() as nodes:
        nodes.stop("b")
        async with open_kv(at("abc")) as kv:
            await kv.put("foo", 1)
        nodes["b"].start()
        await abandon(nodes, "abd", has_begun=has_begun)
        nodes.stop("d")
        async with working(nodes) as problems:
            await trio.sleep(ABANDONED_AFTER - 1)
            assert problems() == [UNFINISHED] * 3
            await eventually(lambda: problems() == [None, None, "it was removed"], 0.5)
        assert await nodes["b"].knows("foo", 0)


async def test_r13_the_members_do_not_enter_a_joint_epoch_that_would_have_no_quorum(
    autojump_clock, caplog
) -> None:
    async with lettered_cluster() as nodes:
        await abandon(nodes, "ade", has_begun=False)
        nodes.stop("de")
        async with working(nodes) as problems, open_kv(at("abc")) as kv:
            await trio.sleep(5 * ABANDONED_AFTER)
            await kv.put("foo", 1)
            assert (nodes.epoch("a"), problems()) == (0, [UNFINISHED] * 3)
            until(lambda: "are lost for good, stop all members" in caplog.text)
            nodes["d"].start()
            await eventually(lambda: problems()[0] is None, 0.5)
            assert await kv.members() == at("ade")
        assert await nodes["d"].knows("foo", 0)


async def test_r13_the_predecessor_comes_back_and_is_told_who_has_replaced_it(
    autojump_clock, caplog
) -> None:
    async with lettered_cluster() as nodes, trio.open_nursery() as nursery:
        predecessor = nodes["c"]
        nodes.join("c")
        nodes["d"] = nodes["c"]
        nodes["c"] = nodes.net.at[predecessor.identity.address] = predecessor
        await abandon(nodes, "abd", has_begun=True)
        nursery.start_soon(report_epochs, predecessor.host, Background(predecessor.host))
        for letter in "abc":
            nursery.start_soon(Background(nodes[letter].host, rng=Random(letter)).run)
        await eventually(lambda: "was removed" in caplog.text, 0.5)
        nursery.cancel_scope.cancel()
    assert f"replaced by acceptor {nodes['d'].identity.acceptor.hex()}" in caplog.text


async def test_only_one_member_copies_however_long_that_takes(autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_PAGE_BYTES", 1000)  # one outline, many pages
    async with lettered_cluster() as nodes:
        async with open_kv(at("abc")) as kv:
            await map_concurrently(lambda n: kv.set(str(n), 0, bytes(1000)), range(8))
        await abandon(nodes, "abd", has_begun=True)
        nodes["b"].delay = 0.1
        began = trio.current_time()

        def copiers() -> set[bytes]:
            frames = nodes["d"].frames
            return {each.client for each in frames for one in each.requests if one[KIND] == OUTLINE}

        async with working(nodes):
            await eventually(copiers, 0.05)
            nodes["d"].delay = 2.0
            await eventually(lambda: nodes.epoch("a") == 2, 0.5)
        assert trio.current_time() - began > 3 * ABANDONED_AFTER
        assert len(copiers()) == 1
