"""A token reaches only its prefixes and the sessions of its name."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from hashlib import sha256

import pytest
import trio

from paxoskv import sync
from paxoskv._base import gateway_keys
from paxoskv.tools.gateway import tokens
from paxoskv.tools.gateway.limits import MAX_SLOTS, TOKEN_CACHE_TIME
from paxoskv.tools.gateway.tokens import Token, list_tokens
from tests.support.waiting import eventually
from tests.tools.cli.shell import command

from .site import Client, Site, open_site, read_reply


async def statuses(http: Client, *lines: str) -> set[int]:
    return {(await http(line)).status for line in lines}


async def test_a_secret_comes_in_three_ways_and_reaches_no_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    async with open_site(anonymous=False) as site:
        http, secret = site.http, (await site.token("app", "")).token
        assert (await http("PUT kv/a", X_Consul_Token=secret)).status == 200
        assert (await http("GET kv/a", Authorization=f"bearer {secret}")).status == 200
        assert await statuses(http, f"GET kv/a?token={secret}", "GET status/leader") == {200}
        assert await statuses(http, "GET kv/a", "GET kv/a?token=x", "GET agent/self") == {403}
        assert (await http("GET kv/a", X_Consul_Token=f"{secret}\0")).status == 400
        assert secret not in repr([each async for each in site.kv.scan()])
    assert secret not in caplog.text


async def test_nothing_reveals_or_changes_a_key_outside_the_prefixes() -> None:
    async with open_site(anonymous=False) as site:
        http = await site.token("app", "p/own/", read=("p/public/",))
        for key in ("p/own/a", "p/public/a", "p/secret"):
            await site.kv.put(key, b"")
        reads = "GET kv/p/secret", "GET kv/p/missing"
        writes = "PUT kv/p/public/a", "DELETE kv/p/public/a", "DELETE kv/p/own?recurse"
        assert await statuses(http, *reads, *writes) == {403}
        for verb, key in [("get", "p/secret"), ("set", "p/public/a"), ("delete", "p/public/a")]:
            assert (await http("PUT txn", [{"KV": {"Verb": verb, "Key": key}}])).status == 403
        assert await http.does("GET kv/p/?keys&separator=/") == ["p/own/", "p/public/"]
        before = [await http(f"GET kv/{prefix}?recurse") for prefix in ("", "p/s")]
        await site.kv.put("p/secret", b"changed")
        later = [await http(f"GET kv/{prefix}?recurse") for prefix in ("", "p/s")]
        assert [(e.index, e.body) for e in before] == [(e.index, e.body) for e in later]
        reply = await site.block("kv/?recurse", http)
        await site.kv.put("p/secret", b"again")
        await site.kv.put("p/public/a", b"new")
        assert (await reply()).values == {"p/own/a": b"", "p/public/a": b"new"}


@pytest.mark.parametrize(
    ("prefix", "parts"),
    [("", ("a/", "b")), ("a/x", ("a/x",)), ("a", ("a/",)), ("c", ()), ("bb", ("bb",))],
)
def test_the_readable_parts_of_a_prefix_do_not_overlap(prefix: str, parts: tuple[str]) -> None:
    assert Token("t", ("b", "a/x/"), ("a/", "b")).readable(prefix) == parts


async def test_no_request_writes_the_record_of_a_transaction() -> None:
    async with open_site() as site:
        lines = "PUT kv/a%23paxoskv-record", "DELETE kv/a%23paxoskv-record"
        assert await statuses(site.http, *lines) == {400}


async def test_no_request_reaches_the_keys_of_the_gateway() -> None:
    async with open_site(anonymous=False) as site:
        http = await site.token("root", "")
        [token] = await list_tokens(site.kv)
        assert token.key.startswith(gateway_keys.TOKENS)
        lines = f"GET kv/{token.key}", "PUT kv/%2Egateway/x", "DELETE kv/.gateway/?recurse"
        assert await statuses(http, *lines) == {403}
        assert await statuses(http, "GET kv/.gate?keys", "GET kv/.gateway/?recurse") == {404}
        assert await http.does("DELETE kv/?recurse")
        assert await list_tokens(site.kv) == [token]


async def test_a_session_belongs_to_the_name_of_its_token() -> None:
    async with open_site(anonymous=False) as site:
        first, second, other = [await site.token(name, "") for name in ("app", "app", "other")]
        session = await first.session()
        await first.does(f"PUT kv/a?acquire={session}")
        lines = [f"PUT session/{verb}/{session}" for verb in ("renew", "destroy")]
        lines[1:1] = [f"PUT kv/a?{verb}={session}" for verb in ("acquire", "release")]
        assert await statuses(other, *lines) == {403}
        assert await other.does("GET session/list") == []
        assert await other.does(f"GET session/info/{session}") == []
        assert await statuses(second, *lines) == {200}
        reader = await site.token("reader", read=("",))
        assert await statuses(reader, "PUT session/create") == {403}


async def test_a_revocation_also_ends_a_query_that_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "TOKEN_CACHE_TIME", 0)
    async with open_site(anonymous=False) as site:
        http = await site.token("app", "")
        reply = await site.block("kv/a", http)
        await site.kv.delete((await list_tokens(site.kv))[0].key)
        await site.kv.put("a", b"new")
        assert (await reply()).status == (await http("GET kv/a")).status == 403


async def revoke_all(site: Site) -> None:
    for each in await list_tokens(site.kv):
        await site.kv.delete(each.key)
    await trio.sleep(1.05 * TOKEN_CACHE_TIME)


async def test_a_revocation_stops_requests_that_still_send_their_body_or_queue() -> None:
    async with open_site(anonymous=False) as site:
        http, shares = await site.token("app", ""), site.gateway.shares
        session = await http.session()
        await site.kv.put("a", b"old")
        before = [
            each async for each in site.kv.scan() if not each.key.startswith(gateway_keys.TOKENS)
        ]
        slow = await http.send("PUT kv/a", Content_Length="3")
        async with AsyncExitStack() as all_slots:
            for _ in range(MAX_SLOTS):
                await all_slots.enter_async_context((share := shares.of("app")).slot)
            lines = ["GET kv/a", "GET kv/?recurse", "DELETE kv/a", "DELETE kv/?recurse"]
            lines += ["PUT session/create", f"PUT session/destroy/{session}"]
            queued = [await http.send(line) for line in lines]
            queued.append(await http.send("PUT txn", [{"KV": {"Verb": "set", "Key": "a"}}]))
            await eventually(lambda: shares.requests.used == len(queued) + 1)
            assert shares.of("app") is share
            await revoke_all(site)
        await slow.send_all(b"new")
        assert {(await read_reply(each)).status for each in [slow, *queued]} == {403}
        assert [each async for each in site.kv.scan()] == before


def test_a_suspicious_prefix_is_granted_with_a_warning(paxoskv_cluster: sync.LocalCluster) -> None:
    for option, prefix, words in [
        ("--write", "apps/*", "no wildcard"),
        ("--write", "/apps/", "begins with a slash"),
        ("--write", "apps//", "doubled slash"),
        ("--read", "a/,b/", "repeat --read"),
        ("--write", "apps/\r", "white space"),
    ]:
        added = command("token", "add", "app", option, prefix, cluster=paxoskv_cluster.addresses)
        assert (added.code, len(added.output), words in added.error) == (0, 37, True), added.error


def test_the_command_adds_lists_and_revokes(paxoskv_cluster: sync.LocalCluster) -> None:
    def token(line: str, **options: str):
        return command("token", *line.split(), cluster=paxoskv_cluster.addresses, **options)

    added = token("add app --write a/ --read b/ --read c/")
    assert (added.code, len(added.output), added.error) == (0, 37, "")
    assert token("add app").code == token("add other --read-all").code == 0
    first, second, other = token("list").json
    assert first["id"] == sha256(added.output.strip()).hexdigest()[:12]
    assert (second["name"], second["read"], second["write"]) == ("app", ["b/", "c/"], ["a/"])
    assert b"read 'b/', read 'c/', write 'a/'" in token("list", terminal="utf-8").output
    for line in ("add new", "add new --write .gateway/tokens/", "add \x1b --read a"):
        assert token(line).code == 2
    assert token(f"revoke other --id {first['id']}").code == 1
    assert token(f"revoke app --id {first['id']}").code == 0
    assert token("list").json == [second, other]
    assert [token("revoke app").code for _ in range(2)] == [0, 1]
    assert token("list").json == [other]


async def test_a_token_with_a_carriage_return_is_called_malformed_and_is_not_shown() -> None:
    async with open_site(anonymous=False) as site:
        secret = (await site.token("web", "a")).token
        for header in {"X_Consul_Token": f"{secret}\r"}, {"Authorization": f"Bearer {secret}\r"}:
            reply = await site.http("GET kv/a", **header)
            assert (reply.status, b"a header is malformed" in reply.body) == (400, True)
            assert secret.encode() not in reply.body
