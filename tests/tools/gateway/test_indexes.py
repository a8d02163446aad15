"""The indexes of keys and of listings."""

from __future__ import annotations

from typing import Any

import pytest

from paxoskv import KV
from paxoskv.tools.gateway._queries import digest_index

from .site import open_site

HIGH = 2**50


def test_the_index_of_a_listing_rises_with_each_change_until_it_wraps_around() -> None:
    known, indexes = HIGH - 50 * 2**32, []
    for number in range(100):
        index = digest_index(b"%d" % number)
        assert index(known) != known
        known = index(known)
        assert index(known) == known
        indexes.append(known)
    assert indexes == sorted(indexes)[-49:] + sorted(indexes)[:-49]
    assert 2**32 <= min(indexes) < max(indexes) < HIGH


def test_no_index_of_a_client_takes_a_listing_out_of_its_range() -> None:
    index = digest_index(b"")
    for count in (0, 2**18, 2**21 - 1, 2**32 - 1):  # release 0.4.0 counted to 2**21 - 1
        assert 2**32 <= index(count * 2**32 + index(0) % 2**32) < HIGH


async def test_a_watcher_that_skips_keys_with_a_low_index_sees_every_change() -> None:
    async with open_site() as site:
        index = HIGH - 3 * 2**32  # so that it wraps around
        for number in range(6):
            key = f"p/{number % 2}"
            await site.kv.put(key, number)
            reply = await site.http(f"GET kv/p/?recurse&index={index}")
            assert key in [each["Key"] for each in reply.json if each["ModifyIndex"] > index]
            index = reply.index
        assert index < 5 * 2**32


async def test_a_condition_needs_the_whole_index() -> None:
    async with open_site() as site:
        http = site.http
        for key in "abc" * 2:
            await http.does(f"PUT kv/{key}")
        assert (await http("GET kv/a?index=3")).index == HIGH + 3
        assert (await http("GET kv/missing")).index == HIGH + 1

        for outdated in (0, 2, 3, HIGH, HIGH + 2, 2 * HIGH + 3):
            assert not await http.does(f"PUT kv/a?cas={outdated}")
            assert not await http.does(f"DELETE kv/a?cas={outdated}")
        assert [await http.does(f"PUT kv/a?cas={HIGH + 3}") for _ in range(2)] == [True, False]
        assert await http.does(f"DELETE kv/b?cas={HIGH + 3}")
        done = await http.does("PUT txn", [{"KV": {"Verb": "cas", "Key": "c", "Index": HIGH + 3}}])
        assert done["Results"][0]["KV"]["ModifyIndex"] == HIGH + 4


class WithBase:
    """A client whose cluster has another token base, as after a restore."""

    def __init__(self, kv: KV, base: int) -> None:
        self._kv, self._base = kv, base

    async def token_base(self) -> int:
        return self._base

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kv, name)


@pytest.mark.parametrize(("base", "first"), [(0, HIGH + 2), (HIGH + 9, HIGH + 11)])
async def test_only_the_token_base_0_is_raised(base: int, first: int) -> None:
    async with open_site() as site:
        _, http = await site.start(WithBase(site.kv, base))
        await http.does("PUT kv/a")
        assert (await http("GET kv/a?index=1")).index == first
        assert (await http("GET kv/?recurse")).json[0]["ModifyIndex"] == first
        assert await http.does(f"PUT kv/a?cas={first}")


async def test_an_index_is_not_reused_after_a_purge() -> None:
    async with open_site() as site:
        assert await site.http.does("PUT kv/p/a?cas=0", b"old")
        before = (await site.http("GET kv/p/a")).index
        assert await site.http.does("DELETE kv/p/a")
        assert await site.kv.purge("p/", enable=True) == 1
        assert await site.http.does("PUT kv/p/a?cas=0", b"new")
        assert not await site.http.does(f"PUT kv/p/a?cas={before}", b"late")
