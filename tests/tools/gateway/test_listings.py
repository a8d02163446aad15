"""Listings: their forms, their limits, and that each held at one moment."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count
from unittest.mock import patch

import pytest

from paxoskv._base.tasks import map_concurrently
from paxoskv.client.features.iterators import Scan
from paxoskv.paxos.operation import Known
from paxoskv.tools.gateway import _listings

from .site import Site, open_site

read = Scan.next_versions


def write_during_scans(
    monkeypatch: pytest.MonkeyPatch, site: Site, write: Callable[[int], Awaitable[object]]
) -> None:
    """Make each scan of the gateway read its keys one by one, and write after the first."""
    scans = count(1)

    async def next_versions(self: Scan) -> list[tuple[str, Known]]:
        found = []
        for key, _ in await read(self):
            found.append((key, await site.kv._client.get(key)))
            if len(found) == 1:
                await write(next(scans))
        return found

    monkeypatch.setattr(Scan, "next_versions", next_versions)


async def test_the_forms_of_a_listing() -> None:
    async with open_site() as site:
        http = site.http
        assert await http.does("GET kv/?keys") == []
        for key in ("a", "a/b", "a/c/d", "a/c/e", "b"):
            await http.does(f"PUT kv/{key}", key.encode())
        assert (await http("GET kv/a/c?recurse")).values == {"a/c/d": b"a/c/d", "a/c/e": b"a/c/e"}
        assert await http.does("GET kv/a/?keys") == ["a/b", "a/c/d", "a/c/e"]
        assert await http.does("GET kv/a/?keys&separator=/") == ["a/b", "a/c/"]
        assert await http.does("DELETE kv/a/?recurse")
        assert await http.does("GET kv/?keys") == ["a", "b"]
        assert (await http("GET kv/a/?recurse")).status == 404


async def test_a_listing_decodes_only_what_it_needs_and_only_once() -> None:
    async with open_site() as site:
        await site.kv.put("a/dict", {"large": [0] * 1000})
        await site.http.does("PUT kv/a/flagged?flags=1", b"value")
        with patch.object(_listings, "to_version", wraps=_listings.to_version) as spy:
            assert await site.http.does("GET kv/a/?keys") == ["a/dict", "a/flagged"]
            await site.http("GET kv/a/?recurse")
        decoded = [call.args[0].key for call in spy.call_args_list]
        assert decoded == ["a/flagged", "a/dict", "a/flagged"]


async def test_no_listing_shows_a_write_and_lacks_the_one_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def write(scan: int) -> None:
        for key in "az" if scan < 3 else "":
            await site.kv.put(key, scan)

    async with open_site() as site:
        await write(0)
        write_during_scans(monkeypatch, site, write)
        assert (await site.http("GET kv/?recurse")).values == {"a": b"2", "z": b"2"}


async def test_a_busy_prefix_is_listed_unless_its_locks_keep_changing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_listings, "LISTING_TIMEOUT", 0)
    async with open_site() as site:
        _, other = await site.start(site.kv)
        await other.does(f"PUT kv/a?acquire={await other.session()}")
        write_during_scans(monkeypatch, site, lambda _: other.does("PUT kv/z"))
        assert (await site.http("GET kv/?recurse")).status == 200
        write_during_scans(monkeypatch, site, lambda _: other.does("PUT kv/z?flags=1"))
        failure = await site.http("GET kv/?recurse")
        assert (failure.status, b"add ?stale" in failure.body) == (500, True)
        assert (await site.http("GET kv/?recurse&stale")).status == 200
        write_during_scans(monkeypatch, site, lambda scan: other.does("PUT kv/a?flags=1", scan))
        assert (await site.http("GET kv/?recurse")).status == 500


async def test_members_that_rewrite_their_keys_as_a_heartbeat_are_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def beat(_: int) -> None:
        await other.does("PUT kv/a?flags=7", b"address")
        await other.does(f"PUT kv/z?flags=7&acquire={session}", b"address")

    async with open_site() as site:
        _, other = await site.start(site.kv)
        session = await other.session()
        await other.does(f"PUT kv/a?flags=7&acquire={session}", b"address")
        write_during_scans(monkeypatch, site, beat)
        assert (await site.http("GET kv/?recurse")).values == {"a": b"address", "z": b"address"}


async def test_beside_heartbeats_no_listing_names_a_holder_and_lacks_its_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A semaphore of Consul would evict that holder. Its key sorts first here, the worst case."""

    async def write(scan: int) -> None:
        await other.does("PUT kv/m?flags=7")
        if scan == late:
            await other.does(f"PUT kv/a?flags=7&acquire={await other.session()}")
            await other.does("PUT kv/z.lock?flags=7", b"a")

    async with open_site() as site:
        _, other = await site.start(site.kv)
        await other.does(f"PUT kv/m?flags=7&acquire={await other.session()}")
        for late in range(1, 6):
            await other.does("DELETE kv/a")
            await other.does("PUT kv/z.lock?flags=7")
            write_during_scans(monkeypatch, site, write)
            reply = await site.http("GET kv/?recurse")
            if reply.status != 500:  # a very slow machine runs out of time, which is safe
                assert bool(reply.values["z.lock"]) == ("a" in reply.values) == (late < 5)


async def test_a_long_listing_is_whole_up_to_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in [("MAX_PAGE_KEYS", 4), ("_BATCH", 4), ("MAX_LISTING_KEYS", 10)]:
        monkeypatch.setattr(_listings, name, limit)
    monkeypatch.setattr(_listings, "MAX_LISTING_BYTES", 100)
    monkeypatch.setattr("paxoskv.tools.gateway._kv_endpoints.MAX_PAGE_KEYS", 4)
    async with open_site() as site:
        http, keys = site.http, [f"a/{n}" for n in range(10)]
        await map_concurrently(lambda key: site.kv.put(key, b""), keys)
        assert [*(await http("GET kv/a/?recurse")).values] == keys
        await site.kv.put("a/0", bytes(100))
        assert (await http("GET kv/a/?recurse")).status == 413
        assert await http.does("GET kv/a/?keys") == keys
        await site.kv.put("a/x", b"")
        assert (await http("GET kv/a/?keys")).status == 413
        assert await http.does("DELETE kv/a/?recurse")
        assert [each async for each in site.kv.scan()] == []
