"""Blocking queries: no change is missed, and equal queries share their work."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv._base.tasks import map_concurrently
from paxoskv.client.features.iterators import Scan
from paxoskv.tools.gateway import _listings
from paxoskv.tools.gateway._shared_read import SharedRead
from tests.support.waiting import eventually

from .site import after, open_site, read_reply


async def test_each_kind_of_change_wakes_a_query() -> None:
    async with open_site(3) as site:
        for path in ("kv/p/a", "kv/p/?recurse"):
            for change, values in [
                (partial(site.kv.put, "p/a", b"new"), {"p/a": b"new"}),
                (partial(site.kv.put, "p/a", b"changed"), {"p/a": b"changed"}),
                (partial(site.kv.delete, "p/a"), {}),
            ]:
                reply = await site.block(path)
                await site.kv.put("other", 0)
                await change()
                assert (await reply()).values == values


@pytest.mark.parametrize("path", ["kv/a", "kv/a?recurse", "session/info/{}", "session/list"])
async def test_the_end_of_a_session_wakes_a_query(path: str) -> None:
    async with open_site() as site:
        session = await site.http.session(TTL="1h")
        await site.http.does(f"PUT kv/a?acquire={session}")
        reply = await site.block(path.format(session))
        await site.http.does(f"PUT session/renew/{session}")
        await site.expire(session)
        status, _, body = await reply()
        assert (status, session.encode() in body) == (200, False)


async def test_a_deletion_between_the_read_and_the_watch_is_not_missed() -> None:
    async with open_site() as site:
        await site.kv.put("p/b", b"")
        await site.kv.put("p/a", b"")
        watch_prefix = site.own.watch_prefix

        class Late:
            def __init__(self, *arguments: Any) -> None:
                self.watch = watch_prefix(*arguments)

            def __aiter__(self) -> Late:
                return self

            async def __anext__(self) -> Any:
                await site.kv.delete("p/a")
                return await anext(self.watch)

        site.own.watch_prefix = Late
        index = (await site.http("GET kv/p/?keys")).index
        assert await site.http.does(f"GET kv/p/?keys&index={index}") == ["p/b"]


async def test_a_query_blocks_only_for_the_current_index_and_any_gateway_knows_that() -> None:
    async with open_site() as site:
        _, other = await site.start(site.kv)
        for path in ("kv/a?", "kv/a?recurse&"):
            await site.kv.put("a", 0)
            index = (await site.http(f"GET {path}")).index
            began = trio.current_time()
            assert (await other(f"GET {path}index={index}&wait=50ms")).index == index
            assert trio.current_time() - began >= 0.05
            assert (await other(f"GET {path}index={index + 1}")).status == 200
            await site.kv.put("a", 1)
            assert (await other(f"GET {path}index={index}")).index > index


async def test_equal_queries_share_one_watch_and_one_listing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_site() as site:
        await site.kv.put("p/a", b"old")
        scans = []
        monkeypatch.setattr(_listings, "Scan", lambda *args: scans.append(args) or Scan(*args))
        index = (await site.http("GET kv/p/?recurse")).index
        streams = [await site.http.send(f"GET kv/p/?recurse&index={index}") for _ in range(20)]
        await eventually(lambda: site.gateway.shares.queries.used == 20)
        await site.http("GET kv/p/?recurse")  # now they have all read
        await streams.pop(0).aclose()  # the others do not depend on the first
        await eventually(lambda: site.gateway.shares.queries.used == 19)
        assert site.gateway.watches == 1
        scans.clear()
        await trio.sleep(0.1)
        assert not scans
        await site.kv.put("p/a", b"x")
        for reply in await map_concurrently(read_reply, streams):
            assert reply.values == {"p/a": b"x"}
        assert len(scans) == 2
        assert site.gateway.watches == 0


async def test_a_request_is_not_served_by_a_read_that_began_before_it() -> None:
    async def write_and_ask() -> None:
        await site.kv.put("a", b"new")
        late.append(await site.http.send("GET kv/a?index=99"))
        await eventually(lambda: site.gateway.shares.queries.used == 2)

    async with open_site() as site:
        late = []
        await site.kv.put("a", b"old")
        after(site.own, "latest", "a", write_and_ask)
        assert (await site.http("GET kv/a?index=99")).values == {"a": b"old"}
        assert (await read_reply(*late)).values == {"a": b"new"}


async def test_a_shared_read_outlives_a_cancelled_reader_and_shares_its_error() -> None:
    async def read() -> None:
        reads.append(None)
        await trio.sleep(1000 if len(reads) == 1 else 0)
        raise KeyError

    async def first() -> None:
        with scope:
            await shared.run(read)

    async def follow() -> None:
        with pytest.raises(KeyError):
            await shared.run(read)

    shared, reads, scope = SharedRead(), [], trio.CancelScope()
    async with trio.open_nursery() as nursery:
        for task in (first, follow, follow):
            nursery.start_soon(task)
            await wait_all_tasks_blocked()
        scope.cancel()
    assert len(reads) == 2
