"""A doubled slash is part of the key, but never makes a request miss other keys in silence."""

from __future__ import annotations

import pytest
import trio

from paxoskv._base.gateway_keys import Content
from paxoskv.tools.gateway._misspelled import cleaned

from .site import open_site, read_reply

MISSES = [
    "GET kv//app/port",
    "GET kv/app//port?raw",
    "GET kv/app%2F%2Fport",
    "GET kv/./app/x/../port",
    "GET kv//app/port?index=7",
    "GET kv//?recurse",
    "GET kv//app/?keys&separator=/",
    "GET kv/app//?recurse",
    "DELETE kv//app/port",
    "DELETE kv//app/port?cas=2",
    "DELETE kv//app/?recurse",
    "DELETE kv//?recurse",
]


@pytest.mark.parametrize(
    ("key", "clean"),
    [("/", ""), ("//a///b//", "a/b/"), ("a/./b/../c", "a/c"), ("a/.", "a"), ("../a//", "../a//")],
)
def test_the_cleaned_form(key: str, clean: str) -> None:
    assert cleaned(key) == clean


async def test_a_miss_is_refused_only_if_the_cleaned_path_has_keys() -> None:
    async with open_site() as site:
        await site.http.session()  # the gateway's own keys do not count
        for line in MISSES:
            assert (await site.http(line)).status == (404 if line.startswith("GET") else 200), line
        entry = await site.kv.put("app/port", b"")
        for line in MISSES:
            reply = await site.http(line)
            assert (reply.status, b"doubled slash" in reply.body) == (400, True), line
        assert await site.kv.get("app/port") == entry


@pytest.mark.parametrize("path", ["site/.", "site/x/..", "site/%2E"])
async def test_a_path_that_ends_with_a_dot_segment_wins_nothing(path: str) -> None:
    async with open_site() as site:
        for query in ("cas=0", f"acquire={await site.http.session()}"):
            reply = await site.http(f"PUT kv/{path}?{query}", b"me")
            assert (reply.status, b"use the key 'site'" in reply.body) == (400, True)


async def test_a_key_that_begins_with_a_slash_is_a_key_of_its_own() -> None:
    async with open_site() as site:
        http = site.http
        await http.does("PUT kv/x", b"plain")
        for delete in ("DELETE kv//x", "DELETE kv//?recurse"):
            create = [{"KV": {"Verb": "cas", "Key": "/x", "Index": 0}}]
            assert [(await http("PUT txn", create)).status for _ in range(2)] == [200, 409]
            assert await http.does("PUT kv//x", b"slash")
            for line in ("GET kv//x", "GET kv//?recurse"):
                assert (await http(line)).values == {"/x": b"slash"}
            assert await http.does(delete)
            assert (await http("GET kv/?recurse")).values == {"x": b"plain"}


@pytest.mark.parametrize("path", ["kv//a", "kv//?recurse"])
@pytest.mark.parametrize(("key", "status"), [("a", 400), ("/a", 200)])
async def test_a_blocking_query_wakes_for_either_key(path: str, key: str, status: int) -> None:
    async with open_site() as site:
        reply = await site.block(path)
        await site.kv.put(key, b"")
        assert (await reply()).status == status


async def test_the_refusal_reveals_no_key_that_the_token_may_not_read() -> None:
    async with open_site(anonymous=False) as site:
        await site.kv.put("app/port", b"")
        stranger, owner = await site.token("stranger", "/"), await site.token("owner", "app/")
        for line in ("GET kv//app/port", "GET kv//?keys", "DELETE kv//?recurse"):
            assert (await stranger(line)).status in {200, 404}
        assert (await owner("GET kv//app/?recurse")).status == 400


@pytest.mark.parametrize("existing", ["neither", "clean", "misspelled"])
async def test_a_misspelled_lock_never_gets_a_holder(existing: str) -> None:
    async with open_site() as site:
        session = await site.http.session()
        for key in "a//lock", "/a/lock", "//a/lock", "a/./lock", "a/x/../lock", "a%2F/lock":
            if existing != "neither":
                await site.http.does(f"PUT kv/{'a/lock' if existing == 'clean' else key}")
            before = [each async for each in site.kv.scan()]
            for query in f"acquire={session}", "cas=0", f"cas={2**50 + 2}":
                reply = await site.http(f"PUT kv/{key}?{query}")
                assert (reply.status, b"use the key 'a/lock'" in reply.body) == (400, True), key
            assert [each async for each in site.kv.scan()] == before
        assert await site.http.does(f"PUT kv/a/lock?acquire={session}")


async def test_a_misspelled_lock_that_is_stored_can_be_released() -> None:
    async with open_site() as site:
        session = await site.http.session()
        await site.kv.put("a//lock", Content(b"", locks=1, session=session).to_value())
        assert await site.http.holder("a//lock") == session
        assert await site.http.does(f"PUT kv/a//lock?release={session}")
        assert await site.http.holder("a//lock") is None


@pytest.mark.parametrize("path", ["//v1/kv/a", "/v1//kv/a", "//v1/status/leader", "/./v1/txn"])
async def test_a_slash_too_many_before_the_key_is_named(path: str) -> None:
    async with open_site(anonymous=False) as site:
        stream = await trio.open_tcp_stream("127.0.0.1", site.http.port)
        await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        reply = await read_reply(stream)
        assert (reply.status, b"doubled slash" in reply.body) == (400, True)
