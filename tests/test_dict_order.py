"""A dict comes back in its order, and equals one that differs only in order."""

from __future__ import annotations

import asyncio
import json
import math

import pytest
import trio

from paxoskv import Put, VersionTaken, aio, sync
from tests.support.expiring import expiring
from tests.support.network import ROUND_TRIP
from tests.tools.cli.shell import command
from tests.tools.gateway.site import open_site

RULES = {"/api/admin": "deny", "/api": 0.5, "/": [{"z": 1, "a": 2}]}
REORDERED = {"/": [{"a": 2, "z": 1}], "/api": 0.5, "/api/admin": "deny"}


def test_threads_asyncio_and_commands_keep_the_order(paxoskv_cluster, tmp_path):
    def run(*words, **options):
        return command(*map(str, words), cluster=paxoskv_cluster.addresses, **options)

    async def put():
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
            return (await kv.put("aio", RULES)).val

    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        found = [asyncio.run(put()), kv.put("sync", RULES).val]
        kv.transact(["a", "b"], lambda _: {"a": Put(RULES), "b": Put(RULES)})
        run("put", "command", json.dumps(RULES))
        run("backup", tmp_path / "file")
        exported = run("export", "--from", tmp_path / "file").output
        assert run("import", "-", given=exported.replace(b'"key":"', b'"key":"copy/')).code == 0
        found += [each["val"] for each in run("export").json]
        with kv.mirror("copy/") as mirror:
            found += mirror.values()
        assert repr(found) == repr([RULES] * 17)

        kv.put("expiring", RULES, ttl=600)
        lines = [{"key": key, "val": REORDERED} for key in ("sync", "expiring")]
        done = run("import", "-", "--missing", given=json.dumps(lines).encode())
        assert done.json[0]["unchanged"] == 2


async def test_the_gateway_shows_the_order():
    async with open_site() as site:
        await site.kv.put("rules", RULES)
        assert (await site.http("GET kv/rules?raw")).body == json.dumps(RULES).encode()


async def test_a_set_that_is_not_exclusive_ignores_the_order(autojump_clock):
    async with expiring() as (_, kv):
        await kv.set("k", 0, RULES, ttl=60)
        assert repr((await kv.set("k", 0, REORDERED, ttl=60, exclusive=False)).val) == repr(RULES)
        with pytest.raises(VersionTaken):
            await kv.set("k", 0, REORDERED, ttl=61, exclusive=False)


async def test_r11_a_repeat_may_have_another_order(autojump_clock):
    async with expiring() as (_, kv):
        await kv.set("k", 0, None)
        await trio.sleep(1)
        with trio.move_on_after(0.75 * ROUND_TRIP) as attempt:  # the votes are on their way back
            await kv.set("k", 1, RULES)
        assert attempt.cancelled_caught
        assert repr((await kv.set("k", 1, REORDERED)).val) == repr(RULES)


async def test_blocks_that_keep_a_dict_in_two_orders_share_it(autojump_clock):
    async with expiring() as (_, kv):
        async with kv.keep("k", RULES, ttl=3) as first:
            async with kv.keep("k", REORDERED, ttl=3) as second:
                await second.set(RULES)
                await trio.sleep(5)
            await first.set(REORDERED)
            await trio.sleep(5)
            assert (first.lost, repr((await kv.get("k")).val)) == (False, repr(RULES))
        assert await kv.get("k") is None
        async with kv.keep("k", REORDERED, ttl=3):
            assert repr((await kv.get("k")).val) == repr(REORDERED)


async def test_a_function_that_only_reorders_its_value_has_not_changed_it(autojump_clock):
    def reorder(entry):
        entry.val["a"] = entry.val.pop("a")

    async with expiring() as (_, kv):
        await kv.put("k", {"a": math.nan, "b": 1})
        assert await kv.modify("k", reorder) is None
