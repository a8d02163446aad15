"""The clients for threads and for asyncio share the permits of a semaphore."""

from __future__ import annotations

import asyncio

import pytest

from paxoskv import LockTimeout, aio, sync


def test_threads_and_tasks_share_the_permits(paxoskv_cluster: sync.LocalCluster) -> None:
    async def main() -> None:
        async with aio.connect(paxoskv_cluster.addresses) as tasks:
            with sync.connect(paxoskv_cluster.addresses) as threads:
                async with tasks.semaphore("foo", 2, owner="task") as first:
                    with threads.semaphore("foo", 2, ttl=60) as second:
                        assert {first.key, second.key} == {"foo/0", "foo/1"}
                        assert threads.contenders(first.key) == ["task"]
                        assert threads.get(second.key).ttl == 60
                        with pytest.raises(LockTimeout), threads.semaphore("foo", 2, wait=0):
                            pass

    asyncio.run(main())
