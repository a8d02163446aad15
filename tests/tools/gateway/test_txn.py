"""``/v1/txn``: all or nothing, with sessions, rights, aborted attempts and unknown outcomes."""

from __future__ import annotations

from base64 import b64decode, b64encode
from functools import partial
from itertools import count
from typing import Any

import pytest
import trio

from paxoskv import Put
from paxoskv.client.client import Client as ClusterClient
from paxoskv.intents import RECORD, is_intent, is_record_key
from paxoskv.paxos.operation import VALUE
from paxoskv.tools.gateway.limits import MAX_BUFFERED_BYTES, MAX_VALUE_BYTES
from tests.support.queues import OTHER
from tests.support.waiting import eventually

from .site import Client, Reply, Site, open_site


def op(verb: str, key: str, value: bytes = b"", **fields: Any) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key, "Value": b64encode(value).decode(), **fields}}


async def txn(http: Client, *operations: Any) -> Reply:
    return await http("PUT txn", operations)


def values(reply: Reply) -> list[bytes]:
    return [b64decode(each["KV"]["Value"] or "") for each in reply.json["Results"]]


def indexes(reply: Reply) -> list[int]:
    return [each["KV"]["ModifyIndex"] for each in reply.json["Results"]]


def errors(reply: Reply) -> dict[int, str]:
    assert (reply.status, reply.json["Results"]) == (409, None)
    return {each["OpIndex"]: each["What"] for each in reply.json["Errors"]}


async def stored(site: Site) -> dict[str, bytes]:
    return (await site.http("GET kv/?recurse")).values


def before_write(patch: pytest.MonkeyPatch, is_wanted: Any, action: Any) -> None:
    """Run an action once, before a transaction proposes something for which ``is_wanted`` holds."""
    decide, actions = ClusterClient.decide_at_once, [action]

    async def delayed(client: Any, key: str, own: Any, *args: Any, **options: Any) -> Any:
        if actions and is_wanted(key, own):
            await actions.pop()()
        return await decide(client, key, own, *args, **options)

    patch.setattr(ClusterClient, "decide_at_once", delayed)


def is_staged(key: str, own: Any) -> bool:
    return is_intent(own[VALUE]) and not is_record_key(key)


async def abort_attempt(site: Site, key: str) -> None:
    """Let a Python client stage a value, lose to a rival, and then write nothing."""
    runs, before = count(), await site.kv.latest(key)
    with pytest.MonkeyPatch.context() as patch:
        before_write(patch, is_staged, lambda: site.own.add("rival"))
        await site.kv.transact([key, "rival"], lambda _: None if next(runs) else {key: Put(0)})
    assert (await site.kv.latest(key)).ver == (before.ver if before else -1) + 2


async def test_operations_see_the_earlier_ones_and_take_effect_together() -> None:
    async with open_site() as site:
        await site.http.does("PUT kv/gone")
        writes = op("set", "a", b"1"), op("delete", "gone"), op("cas", "b", b"2", Index=0)
        refused = await txn(site.http, *writes, op("check-not-exists", "a"), op("get", "gone"))
        assert errors(refused) == {3: 'key "a" exists', 4: 'key "gone" doesn\'t exist'}
        assert await stored(site) == {"gone": b""}
        done = await txn(site.http, *writes, op("get", "a"), op("get-or-empty", "gone"))
        assert values(done) == [b"", b"", b"1", b""]
        a, b = [(await site.http(f"GET kv/{key}")).index for key in "ab"]
        assert indexes(done) == [a, b, a, 0]
        assert await stored(site) == {"a": b"1", "b": b"2"}
        again = await txn(site.http, op("set", "a"), op("check-index", "a", Index=a))
        assert [*errors(again)] == [1]


@pytest.mark.parametrize(
    ("status", "last"),
    [
        (501, op("get-tree", "a")),
        (501, op("delete-tree", "")),
        (501, {"Node": {"Verb": "get"}}),
        (409, op("other", "a")),
        (409, op("set", "")),
        (403, op("get", ".gateway/tokens/a")),
        (400, op("set", f"a{RECORD}")),
        (413, op("set", "k" * 1025)),
        (413, op("set", "b", bytes(MAX_VALUE_BYTES + 1))),
    ],
    ids=lambda each: str(each)[:40],
)
async def test_one_bad_operation_refuses_all(status: int, last: Any) -> None:
    async with open_site() as site:
        assert (await txn(site.http, op("set", "a"), last)).status == status
        assert await site.kv.latest("a") is None


async def test_128_operations_fit_beside_the_records_of_their_sessions() -> None:
    """Vault guards as many writes as it may with one ``check-session``."""
    async with open_site() as site:
        session = await site.http.session()
        await site.http.does(f"PUT kv/lock?acquire={session}")
        writes = [op("set", f"k{number}") for number in range(127)]
        guard = op("check-session", "lock", Session=session)
        assert (await txn(site.http, guard, *writes, op("get", "k0"))).status == 413
        assert len(values(await txn(site.http, guard, *writes))) == len(await stored(site)) == 128


async def test_only_a_lone_write_may_replace_the_largest_value() -> None:
    async with open_site() as site:
        large = op("set", "a", bytes(MAX_VALUE_BYTES))
        assert [(await txn(site.http, large)).status for _ in range(2)] == [200, 200]
        refused = await txn(site.http, op("set", "b"), large)
        assert (refused.status, b"old and new values" in refused.body) == (413, True)
        assert await site.kv.latest("b") is None


async def test_the_values_that_it_meets_are_limited() -> None:
    async with open_site() as site:
        large, gets = op("set", "a", bytes(MAX_VALUE_BYTES)), [op("get", "a")] * 17
        assert (await txn(site.http, large, *gets)).status == 413
        assert await site.kv.latest("a") is None
        await txn(site.http, large)
        assert (await txn(site.http, *gets)).status == 413


async def test_the_room_for_its_results_is_taken_before_it_commits() -> None:
    async with open_site() as site:
        await site.kv.put("a", bytes(50_000))
        shares, operations = site.gateway.shares, (op("cas", "b", Index=0), op("get", "a"))
        shares.buffers.take("other", taken := MAX_BUFFERED_BYTES - 60_000)
        assert (await txn(site.http, *operations)).status == 429
        assert (await txn(site.http, op("get", "a"))).status == 429
        assert await site.kv.latest("b") is None
        shares.buffers.give_back("other", 10_000)
        assert (await txn(site.http, *operations)).status == 200
        await eventually(lambda: shares.buffers.used == taken - 10_000)


async def test_the_index_of_a_key_that_is_deleted_at_once_never_matches() -> None:
    async with open_site() as site:
        [index] = indexes(await txn(site.http, op("set", "a"), op("delete", "a")))
        for _ in range(3):
            await site.http.does("PUT kv/a")
            assert not await site.http.does(f"PUT kv/a?cas={index}")


# --- sessions and rights -------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["destroy", "expire", "release"])
async def test_no_guarded_write_takes_effect_after_the_lock_is_lost(
    end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site() as site:
        (_, other), session = await site.start(site.kv), await site.http.session()
        await txn(site.http, op("lock", "lock", Session=session), op("set", "a", b"old"))
        ends = {
            "destroy": lambda: other.does(f"PUT session/destroy/{session}"),
            "expire": lambda: site.expire(session),
            "release": lambda: other.does(f"PUT kv/lock?release={session}"),
        }
        before_write(monkeypatch, is_staged, ends[end])
        late = await txn(site.http, op("check-session", "lock", Session=session), op("set", "a"))
        assert errors(late)[0].startswith("failed session check")  # Vault looks for these words
        assert (await stored(site))["a"] == b"old"


async def test_a_session_that_ends_before_the_commit_gets_no_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_site() as site:
        session = await site.http.session()
        before_write(monkeypatch, is_staged, lambda: site.expire(session))
        late = await txn(site.http, op("lock", "lock", Session=session), op("set", "a"))
        assert errors(late) == {0: f'invalid session "{session}"'}
        assert await stored(site) == {}


@pytest.mark.parametrize("behavior", ["release", "delete"])
async def test_a_lock_is_refused_while_it_is_held_and_during_its_delay(behavior: str) -> None:
    async with open_site() as site:
        http = site.http
        first = await http.session(LockDelay="1s", TTL="60s", Behavior=behavior)
        take = op("lock", "a", Session=await http.session())
        assert (await txn(http, op("lock", "a", Session=first))).status == 200
        assert "already held" in errors(await txn(http, take))[0]
        assert "isn't held" in errors(await txn(http, {"KV": take["KV"] | {"Verb": "unlock"}}))[0]
        await http.does(f"PUT session/destroy/{first}")
        [pair] = (await txn(http, op("get-or-empty", "a"))).json["Results"]
        assert "Session" not in pair["KV"]
        assert bool(pair["KV"]["ModifyIndex"]) == (behavior == "release")
        assert errors(await txn(http, op("delete", "a"), take)) == {
            1: 'failed to lock key "a" due to lock delay'
        }
        await site.expire(first)  # its record has marked the delay
        assert (await txn(http, take)).status == 200
        assert await http.holder("a") == take["KV"]["Session"]


async def test_a_key_that_a_transaction_has_locked_is_freed_without_a_request() -> None:
    async with open_site() as site:
        session = await site.http.session(Behavior="delete")
        await trio.sleep(1)  # the first scan is over, and the next is 10 s away
        await txn(site.http, op("lock", "a", Session=session), op("set", "b"))
        await site.expire(session)
        with trio.fail_after(5):
            assert (await anext(site.kv.watch("a", 1))).deleted


async def test_a_value_with_a_ttl_is_locked_only_once_it_is_replaced() -> None:
    async with open_site() as site:
        await site.kv.put("a", b"", ttl=60)
        take = op("lock", "a", Session=(await site.http.session()).upper())
        assert "already held" in errors(await txn(site.http, take))[0]
        assert (await txn(site.http, op("set", "a"), take)).status == 200


async def test_a_lock_of_python_is_not_overwritten() -> None:
    async with open_site() as site, site.kv.lock("lock", ttl=60) as held:
        take = op("lock", "lock", Session=await site.http.session())
        for operations in [op("set", "lock")], [take], [op("delete", "lock"), take]:
            assert errors(await txn(site.http, *operations))
            assert errors(await txn(site.http, *operations, op("set", "a")))
        assert errors(await txn(site.http, op("delete", "lock"), op("set", "a")))
        assert not held.lost
        assert await site.kv.latest("a") is None


async def test_a_lone_delete_frees_a_stuck_lock_of_python() -> None:
    async with open_site() as site:
        await site.kv.put("lock", [OTHER], ttl=600)
        assert errors(await txn(site.http, op("set", "lock")))
        assert (await txn(site.http, op("delete", "lock"))).status == 200
        assert await site.kv.get("lock") is None


async def test_a_token_needs_each_key_and_its_own_session() -> None:
    async with open_site(anonymous=False) as site:
        http, other = await site.token("web", "a/", read=("b/",)), await site.token("other", "")
        foreign = await other.session()
        await other.does(f"PUT kv/a/lock?acquire={foreign}")
        for last in (
            *(op(verb, "b/x") for verb in ("set", "cas", "delete", "delete-cas", "lock", "unlock")),
            *(op(verb, "c") for verb in ("get", "get-or-empty", "check-index", "check-session")),
            op("check-not-exists", "c"),
            op("lock", "a/free", Session=foreign),
            op("unlock", "a/lock", Session=foreign),
        ):
            assert (await txn(http, op("set", "a/x"), last)).status == 403, last
            assert (await txn(http, last)).status == 403, last
        assert await site.kv.latest("a/x") is None
        allowed = op("check-not-exists", "b/x"), op("check-session", "a/lock", Session=foreign)
        assert (await txn(http, op("set", "a/x"), *allowed)).status == 200


# --- aborted attempts, and unknown outcomes ------------------------------------------------------


@pytest.mark.parametrize("way", ["cas", "delete-cas", "check-index", "PUT", "DELETE"])
@pytest.mark.parametrize("others", [0, 1])
async def test_the_aborted_attempts_of_others_fail_no_condition(way: str, others: int) -> None:
    async def holds(index: int) -> bool:
        if way.isupper():
            return await site.http.does(f"{way} kv/a?cas={index}")
        operations = op(way, "a", Index=index), *[op("set", "b")] * others
        return (await txn(site.http, *operations)).status == 200

    async with open_site() as site:
        [older], [index] = [indexes(await txn(site.http, op("set", "a"))) for _ in range(2)]
        await abort_attempt(site, "a")
        await abort_attempt(site, "a")
        assert [await holds(each) for each in (older, index + 1, index + 6)] == [False] * 3
        assert await holds(index + 2 * others)


async def test_its_own_aborted_attempt_fails_no_condition(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_site() as site:
        [index] = indexes(await txn(site.http, op("set", "a")))
        before_write(monkeypatch, is_staged, lambda: site.kv.put("busy", b"new"))
        done = await txn(site.http, op("get-or-empty", "busy"), op("cas", "a", Index=index))
        assert (values(done)[0], indexes(done)[1]) == (b"new", index + 4)
        assert (await site.http("GET kv/a")).index == index + 4


@pytest.mark.parametrize("keys", ["a", "ab"])
async def test_an_unknown_outcome_is_settled(keys: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_decision(key: str, own: Any) -> bool:
        return is_record_key(key) if len(keys) > 1 else not is_staged(key, own)

    async with open_site() as site:
        await site.kv.transact([], lambda _: {"first": Put(1), "transaction": Put(1)})
        _, http = await site.start(site.kv.with_timeout(0.2))
        before_write(monkeypatch, is_decision, partial(trio.sleep, 0.3))
        creations = [op("cas", key, b"new", Index=0) for key in keys]
        done = await txn(http, op("get", "first"), *creations)
        assert done.status == 200  # a repeat would have got 409
        assert indexes(done)[1:] == [(await site.http(f"GET kv/{key}")).index for key in keys]


async def test_a_transaction_that_has_certainly_failed_is_repeated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its decision comes so late that the members have aborted it, and so does the ``settle``."""

    async def late_settle(error: Any) -> bool:
        await site.kv.get_many(["a", "b"])  # this waits for the abort
        answers.append(await site.own.settle(error))
        return answers[-1]

    async with open_site() as site:
        await site.kv.transact([], lambda _: {"first": Put(1), "transaction": Put(1)})
        (_, http), answers = await site.start(impatient := site.kv.with_timeout(0.2)), []
        impatient.settle = late_settle
        before_write(monkeypatch, lambda key, _: is_record_key(key), partial(trio.sleep, 4))
        assert (await txn(http, op("set", "a", b"1"), op("set", "b", b"2"))).status == 200
        assert answers == [False]
        assert (await site.kv.get("b")).val == b"2"


# --- reads ---------------------------------------------------------------------------------------


async def test_reads_alone_cost_what_get_many_does() -> None:
    async def rounds(read: Any) -> int:
        costs = []
        for _ in range(4):  # a probe may add to some
            before = site.own.rounds
            await read()
            costs.append(site.own.rounds - before)
        return min(costs)

    async with open_site() as site:
        keys = [f"k{number}" for number in range(50)]
        await txn(site.http, *(op("set", key) for key in keys))
        await trio.sleep(0.1)
        gets = await rounds(lambda: txn(site.http, *(op("get", key) for key in keys)))
        assert gets == await rounds(lambda: site.own.get_many(keys))
        assert await rounds(lambda: site.http("GET kv/k?recurse")) == 1
