"""The recursive DELETE and the PUT, beside the locks of sessions and of Python clients."""

from __future__ import annotations

import pytest

from paxoskv.client.client import Client

from .site import Site, open_site


async def keys_of(site: Site) -> list[str]:
    return [entry.key async for entry in site.kv.scan("a/")]


async def test_it_deletes_what_sessions_hold_but_not_what_python_holds() -> None:
    async with open_site() as site:
        kv, session = site.kv, await site.http.session()
        assert await site.http.does(f"PUT kv/a/held?acquire={session}")
        await kv.put("a/cache", 1, ttl=60)
        await kv.put("a/plain", 1)
        async with kv.keep("a/kept", 1), kv.lock("a/lock"), kv.semaphore("a/s", 1):
            assert await site.http.does("DELETE kv/a/?recurse")
            assert await keys_of(site) == ["a/kept", "a/lock", "a/s/0"]


@pytest.mark.parametrize("is_freed", [False, True])
async def test_a_lock_delay_outlasts_it(is_freed: bool) -> None:
    async with open_site() as site:
        http = site.http
        first, second = await http.session(LockDelay="60s"), await http.session()
        assert await http.does(f"PUT kv/a/lock?acquire={first}")
        await http.does(f"PUT session/destroy/{first}")
        if is_freed:
            assert await http.holder("a/lock") is None
        for _ in range(2):
            assert await http.does("DELETE kv/a/?recurse")
            assert (await http("GET kv/a/lock")).status == 404
            assert await http.does(f"PUT kv/a/lock?acquire={second}") is False


async def test_keys_that_change_after_the_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    page = Client.page

    async def racing_page(client, prefix, *arguments, **options):
        found = await page(client, prefix, *arguments, **options)
        if prefix == "a/":
            monkeypatch.setattr(Client, "page", page)
            await site.kv.put("a/cache", 2, ttl=60)
            assert await site.http.does(f"PUT kv/a/held?acquire={session}")
            for key in "a/kept", "a/lock":
                await site.kv.delete(key)
            for block in site.kv.keep("a/kept", 1), site.kv.lock("a/lock"):
                await block.acquisition().acquire()
        return found

    async with open_site() as site:
        session = await site.http.session()
        assert await site.http.does(f"PUT kv/a/lock?acquire={session}")
        for key in "a/cache", "a/held", "a/kept":
            await site.kv.put(key, b"")
        monkeypatch.setattr(Client, "page", racing_page)
        assert await site.http.does("DELETE kv/a/?recurse")
        assert await keys_of(site) == ["a/kept", "a/lock"]


async def test_neither_side_writes_over_the_lock_of_the_other() -> None:
    async with open_site() as site:
        session = await site.http.session()
        async with site.kv.lock("a"):
            assert (await site.http("PUT kv/a", b"x")).status == 409
            assert await site.kv.contenders("a")
        assert await site.http.does(f"PUT kv/a?acquire={session}")
        with pytest.raises(TypeError, match="write it over HTTP"):
            await site.kv.put("a", b"y")
        assert await site.http.holder("a") == session
