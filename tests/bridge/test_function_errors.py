"""An error of the function of ``update`` or ``modify`` counts if its value was the latest."""

from __future__ import annotations

import pytest

from paxoskv import Put, open_kv, sync
from tests.client.steps import addresses
from tests.support.network import network

from .apis import both, in_asyncio, result, using
from .interrupts import AlarmError

pytestmark = pytest.mark.parametrize("name", ["update", "modify"])


async def call_that_fails_once(kv, name):
    errors = [AlarmError()]

    def function(_):
        if errors:
            raise errors.pop()
        return "new" if name == "update" else Put("new")

    return await result(getattr(kv, name)("foo", function))


async def check_latest_value(kv, name):
    for ttl in None, 600:
        written = await result(kv.put("foo", 1, ttl=ttl))
        with pytest.raises(AlarmError):
            await call_that_fails_once(kv, name)
        assert await result(kv.get("foo")) == written


async def test_it_is_raised_on_trio(name, autojump_clock):
    async with network() as members, open_kv(addresses(members)) as kv:
        await check_latest_value(kv, name)


@both
@in_asyncio
async def test_it_is_raised_in_threads_and_asyncio(api, name, paxoskv_cluster: sync.LocalCluster):
    async with using(api.connect(paxoskv_cluster.addresses, timeout=60)) as kv:
        await check_latest_value(kv, name)


async def test_it_is_dropped_for_an_outdated_value(name, autojump_clock):
    async with (
        network() as members,
        open_kv(addresses(members)) as kv,
        open_kv(addresses(members)) as other,
    ):
        await kv.put("foo", 1)
        await other.put("foo", 2)
        assert (await call_that_fails_once(kv, name)).ver == 2
