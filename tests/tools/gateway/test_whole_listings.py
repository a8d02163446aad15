"""Listings on a cluster that has transactions: they show no half of one, and stay snapshots."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest
import trio

from paxoskv import Delete, Put
from paxoskv._base.tasks import background_nursery
from paxoskv.client.client import Client as ClusterClient
from paxoskv.client.features import many
from paxoskv.tools.gateway import _listings, _shares
from tests.support.waiting import eventually

from .site import Site, open_site


async def write(site: Site, values: dict[str, bytes | None]) -> None:
    writes = {key: Delete() if val is None else Put(val) for key, val in values.items()}
    await site.kv.transact([], lambda _: writes)


def between_pages(
    monkeypatch: pytest.MonkeyPatch, action: Callable[[int], Awaitable[object]]
) -> None:
    """Run an action after each page of "p/a/", with the number of that scan."""
    page, scans = ClusterClient.page, count(1)

    async def slow_page(client: Any, prefix: str, *args: Any, **options: Any) -> Any:
        found = await page(client, prefix, *args, **options)
        if prefix == "p/a/":
            await action(next(scans))
        return found

    monkeypatch.setattr(ClusterClient, "page", slow_page)


@pytest.mark.parametrize("scans", [1, 2, 3])
async def test_no_listing_shows_a_plain_write_and_lacks_the_one_before(
    scans: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def put_both(scan: int) -> None:
        for key in ("p/a/x", "p/b/x") if scan <= scans else ():
            await site.kv.put(key, scan)

    async with open_site(anonymous=False) as site:
        http = await site.token("reader", read=("p/a/", "p/b/"))
        await write(site, {"p/a/x": b"0", "p/b/x": b"0"})
        await http("GET kv/p/?recurse")  # now the gateway knows that there are transactions
        between_pages(monkeypatch, put_both)
        assert {*(await http("GET kv/p/?recurse")).values.values()} == {b"%d" % scans}


async def test_the_first_transaction_is_whole_in_the_scan_that_ends_a_busy_listing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def disturb(scan: int) -> None:
        if scan < 4:
            await site.kv.put("p/a/busy", scan)
        elif scan == 4:
            await write(site, {"p/a/x": b"new", "p/b/x": b"new"})

    async with open_site(anonymous=False) as site:
        http = await site.token("reader", read=("p/a/", "p/b/"))
        monkeypatch.setattr("paxoskv.leases.now", trio.current_time)
        between_pages(monkeypatch, disturb)
        assert (await http("GET kv/p/?recurse")).values.keys() >= {"p/a/x", "p/b/x"}


async def test_a_snapshot_shows_no_holder_that_has_ended() -> None:
    async with open_site() as site:
        await write(site, {"a": b"", "b": b""})
        session = await site.http.session()
        await site.http.does(f"PUT kv/a?acquire={session}")
        assert "Session" in (await site.http.does("GET kv/a?recurse"))[0]
        await site.expire(session)
        assert "Session" not in (await site.http.does("GET kv/a?recurse"))[0]


async def test_only_a_long_listing_waits_for_the_bulk_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_listings, "MAX_PAGE_KEYS", 4)
    monkeypatch.setattr(_shares, "MAX_QUEUE_TIME", 0.1)
    async with open_site() as site:
        keys = [f"{prefix}/{number}" for prefix in "ab" for number in range(5)]
        await write(site, dict.fromkeys(keys, b""))
        await write(site, dict.fromkeys(keys[1:5]))
        await site.http("GET kv/a/?keys")
        share = site.gateway.shares.of("127.0.0.1")
        async with share.bulk_slot:
            assert await site.http.does("GET kv/a/?keys") == ["a/0"]
            assert (await site.http("GET kv/b/?keys")).status == 500


@asynccontextmanager
async def moving_token(site: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[str]]:
    """Keep moving one value between some keys, and let a read of each page see several moves."""
    keys, page, moves = ["p/a/0", "p/a/1", "p/b/0", "p/b/1"], ClusterClient.page, [0]

    async def move() -> None:
        for number in count():
            old, new = keys[number % 4], keys[(number + 1) % 4]
            await site.kv.transact([], lambda _, old=old, new=new: {old: Delete(), new: Put(b"x")})
            moves[0] += 1

    async def slow_page(client: Any, *args: Any, **options: Any) -> Any:
        found, goal = await page(client, *args, **options), moves[0] + 1 + next(pages) % 3
        await eventually(lambda: moves[0] >= goal)
        return found

    pages = count()
    await site.kv.put(keys[0], b"x")
    monkeypatch.setattr(ClusterClient, "page", slow_page)
    async with background_nursery() as nursery:
        nursery.start_soon(move)
        yield keys


@pytest.mark.heavy
@pytest.mark.parametrize("query", ["recurse", "recurse&stale", "keys"])
async def test_no_listing_shows_half_of_a_transaction(
    query: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The token has two prefixes, so each scan has two pages."""
    async with open_site(anonymous=False) as site:
        http = await site.token("reader", read=("p/a/", "p/b/"))
        async with moving_token(site, monkeypatch):
            for _ in range(4):
                assert len(await http.does(f"GET kv/p/?{query}")) == 1


async def test_a_prefix_beyond_the_reach_of_get_many_is_still_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(many, "MAX_PREFIX_KEYS", 2)
    async with open_site() as site:
        await write(site, dict.fromkeys("abc", b""))
        assert await site.http.does("GET kv/?keys") == [*"abc"]
