"""While all jobs keep failing, a retry costs little, and `claim` keeps its promises."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from paxoskv import LockTimeout
from paxoskv.locks.claims.selection import FEW_RETRIES, RETRIES_LISTED_PER_SECOND
from tests.support.expiring import expiring
from tests.tiers import sizes

from .jobs import fail, fill, metered, take

pytestmark = pytest.mark.heavy

SIZE = 1000


@asynccontextmanager
async def outage(jobs, **options):
    """Yield a producer, a worker that has begun to retry so many jobs, and what it receives."""
    async with expiring() as (members, producer), metered(members) as (kv, received):
        await fill(producer, jobs, bytes(SIZE))
        while await fail(kv, **options) == 1:  # noqa: ASYNC110 - the pause of a worker
            await trio.sleep(0.01)
        received.clear()
        yield producer, kv, received


@pytest.mark.parametrize("jobs", sizes(40, 1000))
@pytest.mark.parametrize("delay", [None, 0.1])
async def test_the_cost_of_a_retry_does_not_grow_with_the_queue(autojump_clock, jobs, delay):
    async with outage(jobs, retry_delay=delay) as (_, kv, received):
        for _ in range(jobs):
            await fail(kv, retry_delay=delay)
            await trio.sleep(0.02)
    assert SIZE < sum(received) / jobs < 25 * SIZE


@pytest.mark.parametrize(("jobs", "wait"), [(FEW_RETRIES, 9), (20, 0)])
async def test_a_new_job_is_next_beside_few_retries_or_without_a_wait(autojump_clock, jobs, wait):
    async with outage(jobs) as (producer, kv, _):
        await producer.put("jobs/new", "new")
        assert await take(kv, wait=wait) == "new"


async def test_a_new_job_waits_in_proportion_to_the_retries(autojump_clock):
    async with outage(20) as (producer, kv, _):
        await producer.put("jobs/new", "new")
        with trio.fail_after(20 / RETRIES_LISTED_PER_SECOND + 0.05):
            while await take(kv, 0.02, fails=lambda val: val != "new") != "new":
                pass


async def test_listed_retries_keep_their_backoff(autojump_clock):
    async with outage(20) as (_, kv, _):
        began = trio.current_time()
        while await fail(kv) < 4:
            pass
        assert trio.current_time() - began >= 0.2 + 0.4


async def test_listed_retries_that_are_gone_neither_run_nor_count_as_held(autojump_clock):
    async with outage(20) as (producer, kv, _):
        await producer.delete_prefix("jobs/")
        with pytest.raises(LockTimeout) as caught:
            await take(kv, wait=0.1)
    assert caught.value.held == 0
