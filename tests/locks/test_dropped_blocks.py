"""A block that can no longer be left is reported, and stays held."""

from __future__ import annotations

import gc
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pytest
import trio

import paxoskv
from paxoskv import sync
from tests.support.waiting import until


def reported(caplog: pytest.LogCaptureFixture) -> list[str]:
    return sorted(each.split(" is renewed")[0] for each in caplog.messages if "garbage" in each)


async def test_a_dropped_stack_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    async def request(block: Any, kept: list[AsyncExitStack]) -> None:
        kept.append(AsyncExitStack())
        await kept[-1].enter_async_context(block)

    async with paxoskv.open_local_cluster() as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        await kv.put("jobs/1", 1)
        blocks = kv.lock("a"), kv.semaphore("b", 2), kv.keep("c", 1), kv.claim("jobs/")
        stacks: list[AsyncExitStack] = []
        async with trio.open_nursery() as nursery:
            for block in blocks:
                nursery.start_soon(request, block, stacks)
        await trio.sleep(2)
        assert not reported(caplog)
        stacks.clear()
        await trio.sleep(15)
        assert len(reported(caplog)) == len(blocks)
        assert "the lock 'a'" in reported(caplog)
        assert await kv.contenders("a")


@pytest.mark.heavy
def test_only_blocks_that_nothing_can_leave_are_reported(
    paxoskv_cluster: sync.LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, ExitStack() as outer:
        with ExitStack() as inner:
            inner.enter_context(kv.lock("moved"))
            outer.push(inner.pop_all())
        outer.push(bare := kv.lock("kept"))
        bare.__enter__()
        shared = kv.lock("cycle")
        request: list[Any] = [ExitStack()]
        request.append(request)
        request[0].enter_context(shared)
        del request
        gc.collect()
        kv.lock("bare").__enter__()
        until(lambda: len(reported(caplog)) >= 2)
        assert reported(caplog) == ["the lock 'bare'", "the lock 'cycle'"]
        assert kv.contenders("cycle")
