"""The pytest plugin, as its users have it. Each test writes the first version of the same key."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
import trio

import paxoskv
from paxoskv import aio, sync


def test_a_plain_test(paxoskv_cluster: sync.LocalCluster) -> None:
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert kv.put("a", 1).ver == 0


async def test_a_test_on_trio(paxoskv_cluster: sync.LocalCluster) -> None:
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        assert (await kv.put("a", 1)).ver == 0


def test_a_test_in_asyncio(paxoskv_cluster: sync.LocalCluster) -> None:
    async def test() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses) as kv:
            assert (await kv.put("a", 1)).ver == 0

    asyncio.run(test())


async def test_members_stop_and_start(paxoskv_cluster: sync.LocalCluster) -> None:
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        paxoskv_cluster.stop(0)
        await kv.put("a", 1)
    async with paxoskv.open_kv(paxoskv_cluster.addresses, timeout=0.1) as kv:
        paxoskv_cluster.stop(1)
        with pytest.raises(paxoskv.Unavailable):
            await kv.put("a", 2)
        with pytest.raises(RuntimeError, match="does not run"):
            paxoskv_cluster.stop(1)
    paxoskv_cluster.start(0)
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        with trio.fail_after(10):
            assert await kv.get("a") is not None


def test_it_loads_nothing_for_those_who_do_not_use_it() -> None:
    script = "import paxoskv.pytest_plugin, sys; print({'trio', 'asyncio'} & {*sys.modules})"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert done.stdout == b"set()\n"
