"""The manual's job queue loses no job, whatever its name and its value."""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, NoSpace
from paxoskv.limits import MAX_KEY_BYTES
from tests.support.expiring import expiring
from tests.support.queues import OTHER
from tests.support.recipes import recipe

from .jobs import delay


async def drain(kv: KV, prefix: str = "jobs/", seconds: float = 1) -> list[Any]:
    """Run a worker that takes ``seconds`` for each job, and return the jobs that it has done."""
    done = []

    async def do(job: Any) -> None:
        await trio.sleep(seconds)
        done.append(job)

    with trio.fail_after(20):
        await recipe("do_jobs")(kv, prefix, do)
    return done


@pytest.mark.heavy
@pytest.mark.parametrize("again", ["first", "second"])
@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_job_that_is_put_again_while_it_runs_is_done_again(
    again: str, is_purged: bool, autojump_clock: MockClock
) -> None:
    async def produce() -> None:
        await trio.sleep(0.5)
        if is_purged:
            await kv.delete("jobs/1")
            assert await kv.purge("jobs/", enable=True) == 1
        await kv.put("jobs/1", again)

    async with expiring() as (_, kv), trio.open_nursery() as nursery:
        await kv.put("jobs/1", "first")
        nursery.start_soon(produce)
        assert await drain(kv) == ["first", again]


@pytest.mark.parametrize("prefix", ["", "jobs/"])
@pytest.mark.parametrize(
    ("key", "val", "ttl"),
    [
        ("b", math.nan, None),
        ("b", [OTHER], None),
        ("lock/a", "job", 100),
        ("a#lock", None, None),
        ("a#lock", "job", 100),
        ("a#lock", ["job"], 100),
        ("a#lock", [], 100),
        ("a#lock", [OTHER], None),
    ],
)
async def test_an_unusual_job_is_done_once(
    prefix: str, key: str, val: Any, ttl: float | None, autojump_clock: MockClock
) -> None:
    async with expiring() as (_, kv):
        await kv.put(f"{prefix}a", "usual")
        await kv.put(prefix + key, val, ttl=ttl)
        assert sorted(map(repr, await drain(kv, prefix))) == sorted(map(repr, ["usual", val]))
        assert not [entry async for entry in kv.scan()]


async def test_a_lock_that_has_replaced_a_scanned_job_is_no_job(autojump_clock: MockClock) -> None:
    async def other_worker() -> None:
        await trio.sleep(0.5)
        await kv.delete("jobs/b#lock")
        async with kv.lock("jobs/b#lock"):
            await trio.sleep(3)

    async with expiring() as (_, kv), trio.open_nursery() as nursery:
        await kv.put("jobs/a", "mine")
        await kv.put("jobs/b#lock", "the other's")
        nursery.start_soon(other_worker)
        assert await drain(kv) == ["mine"]


async def test_work_may_change_the_value_that_it_gets(autojump_clock: MockClock) -> None:
    async def do(job: list[int]) -> None:
        steps.append(job.pop())
        assert steps == [1]

    steps: list[int] = []
    async with expiring() as (_, kv):
        await kv.put("jobs/1", [1])
        await recipe("do_jobs")(kv, "jobs/", do)
        assert await kv.get("jobs/1") is None


async def test_jobs_may_expire_while_they_run_or_wait(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        for job in ("runs", "waits"):
            await kv.put(f"jobs/{job}", job, ttl=1)
        assert await drain(kv, seconds=4) == ["runs"]


async def test_a_key_without_room_for_its_lock_stays(autojump_clock: MockClock) -> None:
    longest = "jobs/".ljust(MAX_KEY_BYTES - len("#lock"), "x")
    async with expiring() as (_, kv):
        await kv.put(longest, 1)
        assert await drain(kv) == [1]
        job = await kv.put(f"{longest}x", 2)
        assert not await drain(kv)
        assert await kv.get(job.key) == job


async def test_a_purge_of_the_prefix_forgets_the_locks_too(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        for number in range(3):
            await kv.put(f"jobs/{number}", number)
        await drain(kv)
        assert await kv.purge("jobs/", enable=True) == 6


async def test_a_worker_waits_for_a_job_that_another_holds_and_gives_up(
    autojump_clock: MockClock,
) -> None:
    async def fail_late(task_status) -> None:
        with trio.move_on_after(7):
            async with kv.claim("jobs/"):
                task_status.started()
                await trio.sleep_forever()

    async with expiring() as (_, kv), trio.open_nursery() as nursery:
        await kv.put("jobs/1", 1)
        await nursery.start(fail_late)
        assert await drain(kv) == [1]


async def test_a_shortage_of_disk_space_ends_the_worker(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv):
        job = await kv.put("jobs/1", 1)
        for member in members:
            member.run_short_of_space()
        with pytest.raises(NoSpace, match="claim 'jobs/'"):
            await drain(kv)
        assert await kv.get(job.key) == job


@pytest.mark.heavy
async def test_an_idle_worker_lists_many_delayed_jobs_seldom(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await delay(kv, [f"jobs/{number}" for number in range(30)])
        with (
            patch.object(KV, "claim", autospec=True, side_effect=KV.claim) as claim,
            trio.move_on_after(3),
        ):
            await drain(kv)
    assert claim.call_count == 2


@pytest.mark.parametrize("kind", ["lock", "claim"])
async def test_a_job_whose_own_wait_times_out_runs_again(
    kind: str, autojump_clock: MockClock
) -> None:
    async def do(job: int) -> None:
        runs.append(job)
        if len(runs) == 1:
            async with kv.lock("busy", wait=0) if kind == "lock" else kv.claim("empty/", wait=0):
                pass

    runs: list[int] = []
    async with expiring() as (_, kv), kv.lock("busy"):
        await kv.put("jobs/1", 1)
        with trio.fail_after(20):
            await recipe("do_jobs")(kv, "jobs/", do)
        assert (runs, await kv.get("jobs/1")) == ([1, 1], None)
