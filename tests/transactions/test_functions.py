"""The one contract for the functions of ``update``, ``modify`` and ``transact``."""

from __future__ import annotations

import math
from itertools import count
from uuid import uuid4

import pytest
import trio

from paxoskv import Delete, Put, TooLarge, Unavailable, Write, sync
from tests.bridge.apis import both, close, in_asyncio, result

from .clusters import cluster, vals, write


def by_update(kv, key, function):
    return kv.update(key, function)


def by_modify(kv, key, function):
    return kv.modify(key, function)


def by_transact(kv, key, function):
    """Like ``modify``, but the transaction also writes another key."""

    def plan(seen):
        decided = function(seen.get(key))
        return {"other": Put(0)} | ({} if decided is None else {key: decided})

    return kv.transact([key], plan)


def by_unlisted(kv, key, function):
    """Likewise, with only that key, which the function has to find by itself."""
    return kv.transact([], lambda seen: (decided := function(seen.get(key))) and {key: decided})


WITH_ENTRIES = by_modify, by_transact, by_unlisted


def pay(entry):
    if entry:
        entry.val["balance"] -= 30


def spoil(entry):
    if entry:
        entry.val["id"] = uuid4()  # this cannot be stored


REFUSED = {  # the calls, the key, the function, and the error with its text
    "in place": (WITH_ENTRIES, "wallet", pay, TypeError, "in place"),
    "in place, invalid": (WITH_ENTRIES, "wallet", spoil, TypeError, "in place"),
    "in place, None": (WITH_ENTRIES, "wallet", lambda old: Put(pay(old)), TypeError, "in place"),
    "expires": (WITH_ENTRIES, "login", lambda _: Put(2), TypeError, "keep_ttl=True"),
    "deletes a lock": (WITH_ENTRIES, "lock", lambda _: Delete(), TypeError, "lock that is in use"),
    "replaces a lock": (WITH_ENTRIES, "lock", lambda _: Put(1, 9), TypeError, "lock that is in"),
    "no write": (WITH_ENTRIES, "new", lambda _: 1, TypeError, "must be Put"),
    "invalid": (WITH_ENTRIES, "new", lambda _: Put({"id": uuid4()}), TypeError, "UUID"),
    "large": (WITH_ENTRIES, "new", lambda _: Put(bytes(2**21)), TooLarge, "limit"),
    "ttl": (WITH_ENTRIES, "new", lambda _: Put(1, -1), ValueError, "ttl"),
    "keep_ttl": (WITH_ENTRIES, "new", lambda _: Put(1, keep_ttl=1), TypeError, "keep_ttl"),
    "None": ([by_update], "wallet", lambda old: old.clear(), TypeError, "returned None"),
    "None, new": ([by_update], "new", lambda old: old, TypeError, "returned None"),
    "None, deleted": ([by_update], "deleted", lambda old: old, TypeError, "returned None"),
    "a write": ([by_update], "new", lambda _: Put(1), TypeError, "returned a Put.* use modify"),
    "updates a lock": ([by_update], "lock", lambda old: old + 1, TypeError, "lock that is in use"),
    "invalid update": ([by_update], "new", lambda _: uuid4(), TypeError, "UUID"),
}
KEYS = ["wallet", "login", "deleted", "new", "other"]


async def fill(kv):
    await result(kv.put("wallet", {"balance": 100}))
    await result(kv.put("login", 1, ttl=600))
    await result(kv.put("deleted", 1))
    await result(kv.delete("deleted"))


async def check_refusal(kv, case):
    calls, key, function, error, text = REFUSED[case]
    before = [await result(kv.latest(each)) for each in KEYS]
    for call in calls:
        with pytest.raises(error, match=text) as raised:
            await result(call(kv, key, function))
        assert repr(key) in str(raised.value)
    assert [await result(kv.latest(each)) for each in KEYS] == before


@pytest.mark.parametrize(
    ("case", "namespace"),
    [(case, "") for case in REFUSED] + [(case, "shop/") for case in ("deletes a lock", "large")],
)
async def test_a_refusal_names_its_key_and_writes_nothing(case, namespace):
    async with cluster(has_transacted=False) as scene:
        kv = scene.kv.namespaced(namespace)
        await fill(kv)
        async with kv.lock("lock") as held:
            await check_refusal(kv, case)
            assert await kv.transact([], lambda _: None, fence=held) == {}


@both
@in_asyncio
async def test_threads_and_asyncio_have_the_same_contract(api, paxoskv_cluster):
    kv = api.connect(paxoskv_cluster.addresses, timeout=30, namespace="shop/")
    try:
        await fill(kv)
        for case in "in place", "expires", "invalid", "None, deleted":
            await check_refusal(kv, case)
        with pytest.raises(ValueError, match="'new' is listed twice"):
            await result(kv.transact(iter(["new", "new"]), lambda _: {"new": Put(1)}))
        assert await result(kv.modify("deleted", lambda old: old and Put(2))) is None
        await result(kv.transact(["wallet"], lambda seen: {"login": Put([*seen], keep_ttl=True)}))
        found = await result(kv.get_many(["wallet"], prefix="log"))
        assert ([*found], found["login"].val) == (["wallet", "login"], ["wallet"])
        assert found["login"].ttl == 600
    finally:
        await close(kv)


@pytest.mark.parametrize("call", WITH_ENTRIES)
async def test_a_change_in_place_may_be_written_or_deleted(call):
    async with cluster() as scene:
        kv = scene.kv
        await write(kv, {"wallet": {"balance": 100}, "nan": [math.nan]})
        await call(kv, "nan", lambda _: None)  # it differs from itself, but has not changed
        await call(kv, "wallet", lambda old: pay(old) or (old and Put(old.val)))
        assert (await kv.get("wallet")).val == {"balance": 70}
        await call(kv, "wallet", lambda old: pay(old) or Delete())
        assert await kv.get("wallet") is None


@pytest.mark.parametrize("call", WITH_ENTRIES)
async def test_a_put_keeps_renews_or_ends_an_expiry(call):
    cases = {  # the old ttl; the write after 2 s; and how many looks at 3, 5, 7 and 9 s find it
        "kept": (4, Put(2, keep_ttl=True), 1),
        "kept despite a ttl": (4, Put(2, 6, keep_ttl=True), 1),
        "started": (None, Put(2, 6, keep_ttl=True), 3),
        "restarted": (4, Put(2, 4), 2),
        "ended": (4, Put(2, keep_ttl=False), 4),
        "never had one": (None, Put(2, keep_ttl=True), 4),
    }
    async with cluster() as scene:
        kv, found = scene.kv, []
        for key, (ttl, _, _) in cases.items():
            await kv.put(key, 1, ttl=ttl)
        await trio.sleep(2)
        for key, (_, put, _) in cases.items():
            await call(kv, key, lambda _, put=put: put)
        for pause in 1, 2, 2, 2:
            await trio.sleep(pause)
            found += vals(await kv.get_many(cases)).items()
    assert [found.count((key, 2)) for key in cases] == [looks for *_, looks in cases.values()]


@pytest.mark.parametrize("call", [by_update, *WITH_ENTRIES])
async def test_a_key_without_a_value_is_none(call):
    async with cluster() as scene:
        kv, given = scene.kv, []
        await kv.delete("a")
        await kv.put("expired", 1, ttl=0.1)
        await trio.sleep(1)
        for key in "a", "expired", "new":
            await call(kv, key, lambda old: given.append(old) or (call is by_update or None))
            assert given[-1] is None  # an earlier run may have got a cached value


async def test_a_loop_covers_only_the_listed_keys():
    def add_up(seen):
        views.add((len(seen), "setting" in repr(seen), "setting" in seen))
        return {"total": Put(sum(each.val for each in seen.values()))}

    async with cluster() as scene:
        kv, views = scene.kv.namespaced("shop/"), set()
        await write(kv, {"cart/1": 1, "cart/2": 2, "setting": 50})
        for _ in range(2):
            after = await kv.transact(["cart/2", "absent", "cart/1"], add_up)
            assert after["total"].val == 3
        assert views == {(2, False, False), (2, False, True)}


@pytest.mark.parametrize("second", [Put(130), Delete()])
async def test_a_key_that_is_listed_twice_may_only_be_read(second):
    async with cluster() as scene:
        kv = scene.kv.namespaced("bank/")
        await kv.put("anna", 100)
        with pytest.raises(ValueError, match="'anna' is listed twice"):
            await kv.transact(["anna", "anna"], lambda _: {"anna": Put(70)} | {"anna": second})
        after = await kv.transact(["anna", "anna"], lambda seen: {"copy": Put([*seen])})
        assert vals(after) == {"anna": 100, "copy": ["anna"]}


@pytest.mark.parametrize(("keys", "size", "encoded"), [(5000, 1, 0), (100, 400_000, 3)])
async def test_encoding_stops_at_a_limit(keys, size, encoded):
    class Counted(list):
        def __iter__(self):
            read.add(id(self))
            return super().__iter__()

    read, value = set(), bytes(size)
    writes = {str(number): Put(Counted([value])) for number in range(keys)}
    async with cluster() as scene:
        with pytest.raises(TooLarge):
            await scene.kv.transact([], lambda _: writes)
    assert len(read) == encoded


async def test_a_function_may_follow_a_chain_but_not_keep_choosing_other_keys():
    def follow(seen):
        number = 0
        while str(number) in seen:
            number = seen[str(number)].val
        return {"length": Put(number)}

    async with cluster() as scene:
        kv, runs = scene.kv.namespaced("shop/"), count()
        await write(kv, {str(number): number + 1 for number in range(40)})
        assert (await kv.transact([], follow))["length"].val == 40
        with pytest.raises(ValueError, match=r"keeps choosing other keys .* such as '\d+'"):
            await kv.transact([], lambda _: {str(next(runs)): Put(0)})
        assert next(runs) <= 20
        after = await kv.transact([], lambda _: {str(next(runs) % 8): Put("one of a few")})
        assert [*vals(after).values()] == ["one of a few"]


@pytest.mark.parametrize("call", [by_update, by_modify, by_transact])
@pytest.mark.parametrize("seconds", [1, 3, 6])
async def test_a_timeout_blames_a_function_for_its_share(autojump_clock, call, seconds):
    def slow(_):
        for member in scene.members:
            member.freeze()
        autojump_clock.jump(seconds)
        return 1 if call is by_update else Put(1)

    async with cluster() as scene:
        with pytest.raises(Unavailable, match="5 s") as raised:
            await call(scene.kv.with_timeout(5), "a", slow)
    assert (f"its function took {seconds} s" in str(raised.value)) == (seconds > 1)
    assert ("in the remaining time" in str(raised.value)) == (seconds == 3)


@pytest.mark.parametrize("call", [by_update, by_modify, by_transact])
def test_a_function_that_waits_for_its_own_call_is_told_so(call, paxoskv_cluster):
    def meddle(_):
        kv.with_timeout(1).put("a", 1)
        return 2 if call is by_update else Put(2)

    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        write(kv, {"a": 0, "b": 0})
        with pytest.raises(Unavailable, match="through the client waits for itself") as raised:
            call(kv.with_timeout(1), "a", meddle)
    assert "127.0.0.1" not in str(raised.value)


def test_write_is_the_type_of_both_writes():
    assert Write == Put | Delete
