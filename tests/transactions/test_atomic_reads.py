"""``get_many`` never shows half of a transaction (R14), and pays little for that.

In the scenarios, a reader is so far away that near clients write between two of its round trips.
Its keys take two pages or batches, so each pass has a gap in the middle.
"""

from __future__ import annotations

from functools import partial
from itertools import cycle
from random import Random
from statistics import median

import pytest
import trio

from paxoskv import Delete, Put, TooLarge
from paxoskv._base.rights import Rights
from paxoskv.client.client import Client
from paxoskv.client.features import atomic_reads, many
from paxoskv.intents import is_intent
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.paxos.operation import VALUE
from paxoskv.paxos.purging import Ranges
from tests.client.admin.purges import bury, stored
from tests.client.together import together

from .clusters import TRIP, cluster, move, trips, vals, write

pytestmark = pytest.mark.no_lag

FAR = 0.2
FIRST, VIA, SECOND, LAST = KEYS = ["bank/a", "bank/a/via", "bank/b", "bank/z"]
COINS = {FIRST: 10, SECOND: 10, LAST: 10}


def by_prefix(kv):
    return kv.get_many(prefix="bank/")


def by_keys(kv):
    return kv.get_many(KEYS)


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_COLUMN_KEYS", 2)
    for module in many, atomic_reads:
        monkeypatch.setattr(module, "MAX_COLUMN_KEYS", 2)


async def fill(kv):
    for key, val in COINS.items():
        await kv.put(key, val)


async def beside(read, script, trip=FAR):
    """Return the result of a read, and its round trips.

    Args:
        script: for some of those, counted from 1, the calls that follow the members' answers.
    """

    async def act():
        for number, calls in script.items():
            await trio.sleep_until(began + (number - 0.45) * trip)
            for call in calls:
                await call()

    async def timed():
        return vals(await read()), round((trio.current_time() - began) / trip)

    await trio.sleep(0.05)  # the members learn what was written before
    began = trio.current_time()
    return (await together(timed, act))[0]


def hide(kv, key):
    return kv.update(key, lambda old: old)


def come(kv):
    return kv.transact([FIRST, VIA], lambda seen: {FIRST: Put(seen[FIRST].val - 1), VIA: Put(1)})


def go(kv):
    return kv.transact([VIA, LAST], lambda seen: {VIA: Delete(), LAST: Put(seen[LAST].val + 1)})


WRITERS = {
    "hidden by plain writes": lambda kv: [
        partial(move, kv, FIRST, LAST),
        partial(hide, kv, FIRST),
        partial(hide, kv, LAST),
    ],
    "after an earlier one": lambda kv: [
        partial(move, kv, FIRST, SECOND),
        partial(move, kv, FIRST, LAST),
    ],
    "through a new key": lambda kv: [partial(come, kv), partial(go, kv)],
    "with dropped versions": lambda kv: (
        [partial(move, kv, FIRST, LAST)] + [partial(kv.add, LAST, 0)] * DEFAULT_KEEP
    ),
}


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("read", [by_prefix, by_keys])
@pytest.mark.parametrize("writers", WRITERS)
async def test_r14_transactions_in_the_middle_of_a_pass_are_whole(writers, read):
    async with cluster() as scene:
        await fill(scene.kv)
        far = await scene.client(trip=FAR, timeout=30)
        for gap in (1, 3) if read is by_prefix else (1,):
            before = vals(await read(far))
            found, _ = await beside(partial(read, far), {gap: WRITERS[writers](scene.kv)})
            assert sum(found.values()) == 30
            assert found[LAST] >= before[LAST]


@pytest.mark.usefixtures("small_pages")
async def test_r14_an_intent_in_the_first_pass_counts(monkeypatch):
    """The last key is staged during the first pass, and the first key only during the second."""
    decide, may_stage = Client.decide_at_once, trio.Event()

    async def stage_late(self, key, own, deadline, **options):
        if key == FIRST and is_intent(own[VALUE]):
            await may_stage.wait()
        return await decide(self, key, own, deadline, **options)

    async def begin():
        nursery.start_soon(move, scene.kv, FIRST, LAST)

    async def end():
        may_stage.set()

    async with cluster() as scene, trio.open_nursery() as nursery:
        await fill(scene.kv)
        far = await scene.client(trip=0.1)
        await by_prefix(far)
        monkeypatch.setattr(Client, "decide_at_once", stage_late)
        found, _ = await beside(partial(by_prefix, far), {1: [begin], 3: [end]}, 0.1)
        assert found == {FIRST: 9, SECOND: 10, LAST: 11}


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    ("read", "trip"),
    [(by_prefix, 0.04), (by_prefix, 1), (by_keys, 1)],
    ids=["within its pause", "after its pause", "given keys"],
)
async def test_r14_the_first_transaction_does_not_tear_a_read_that_expects_none(read, trip):
    async with cluster(has_transacted=False) as scene:
        await fill(scene.kv)
        far = await scene.client(trip=trip, timeout=30)
        script = {1: WRITERS["hidden by plain writes"](scene.kv)}
        found, _ = await beside(partial(read, far), script, trip)
        assert sum(found.values()) == 30


# --- Purges ----------------------------------------------------------------------------


def speak_previous_protocol(monkeypatch):
    monkeypatch.setattr("paxoskv.wire.greeting.HIGHEST", 17)
    monkeypatch.setattr(Ranges, "digest", lambda *_: 0)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    "case",
    [
        *("first", "first, after the pass", "later", "lower"),
        *("previous", "previous, after the pass", "previous, limited"),
        *("keys", "keys, later, after the pass"),
    ],
)
async def test_r14_a_key_that_comes_and_goes_and_is_purged_tears_no_read(monkeypatch, case):
    async def purge():
        assert await kv.purge(VIA if case == "lower" else "bank/", enable=True) == 1
        assert VIA not in stored(scene.members[0])

    if "previous" in case:
        speak_previous_protocol(monkeypatch)
    async with cluster() as scene:
        kv, read = scene.kv, by_keys if "keys" in case else by_prefix
        await fill(kv)
        if "later" in case or case == "lower":
            await kv.purge("bank/", enable=True)
        if case == "lower":  # than the highest range version under the prefix
            await kv.set("bank/old/1", 500, 0)
            await kv.delete("bank/old/1")
            await kv.purge("bank/old/")
        rights = Rights(read=("bank/",)) if "limited" in case else None
        far = await scene.client(trip=FAR, timeout=30, rights=rights)
        await read(far)
        # With previous members, a pass ends with a read of the latest purge, if that is allowed.
        length = 3 if "previous" in case and not rights else 2
        gap = 1 if read is by_keys else length + 1  # the cache replaces a first pass of given keys
        script = {gap: [partial(come, kv), partial(go, kv)]}
        script.setdefault(gap + (length - 1) * ("after the pass" in case), []).append(purge)
        found, _ = await beside(partial(read, far), script)
        assert found == {FIRST: 9, SECOND: 10, LAST: 11}


@pytest.mark.usefixtures("small_pages")
async def test_a_purge_of_another_prefix_does_not_make_a_read_begin_again():
    async with cluster() as scene:
        kv, far = scene.kv, await scene.client(trip=FAR, timeout=30)
        await fill(kv)
        await kv.purge("bank/", enable=True)
        await bury(kv, "bank./1", "bank0/1")  # the nearest keys on each side
        await by_prefix(far)
        transfer = partial(move, kv, FIRST, LAST)
        purges = [partial(kv.purge, prefix, enable=True) for prefix in ("bank.", "bank0")]
        _, usual = await beside(partial(by_prefix, far), {3: [transfer]})
        found, took = await beside(partial(by_prefix, far), {3: [transfer, *purges]})
        assert (sum(found.values()), took) == (30, usual)


# --- The call --------------------------------------------------------------------------


async def test_listed_keys_come_first_and_the_prefix_in_order():
    async with cluster() as scene:
        kv = scene.kv.namespaced("app/")
        await scene.kv.put("app/", "outside the namespace")
        await write(kv, dict.fromkeys(["p/3", "p/2", "p/1", "p/gone", "q", "z"], 0))
        await kv.delete("p/gone")
        assert [*await kv.get_many(["z", "p/2", "no"], prefix="p/")] == ["z", "p/2", "p/1", "p/3"]
        assert [*await kv.get_many(prefix="")] == ["p/1", "p/2", "p/3", "q", "z"]
        with pytest.raises(TypeError, match="prefix"):
            await kv.get_many(prefix=b"p/")


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    ("limit", "most", "text"),
    [("KEYS", 3, "keys; use scan"), ("BYTES", 3, "bytes; use scan"), ("DELETED", 1, "deleted")],
)
async def test_a_prefix_has_limits(monkeypatch, limit, most, text):
    async with cluster() as scene:
        kv = scene.kv.namespaced("app/")
        await fill(kv)
        await bury(kv, VIA)
        monkeypatch.setattr(many, f"MAX_PREFIX_{limit}", most)
        assert vals(await by_prefix(kv)) == COINS
        monkeypatch.setattr(many, f"MAX_PREFIX_{limit}", most - 1)
        with pytest.raises(TooLarge, match=f"the prefix 'bank/' has over {most - 1} {text}"):
            await by_prefix(kv)


# --- Round trips -----------------------------------------------------------------------

ACCOUNTS = [f"bank/{number}" for number in range(100)]


@pytest.mark.parametrize("has_transacted", [False, True])
async def test_quiet_keys_take_one_round_trip(has_transacted):
    async with cluster(has_transacted=has_transacted) as scene:
        far, coins = await scene.client(), dict.fromkeys(ACCOUNTS, 1)
        await far.get_many(["greeting", "farewell"])
        for _ in range(2):  # the keys are not cached; and then, the cache is outdated
            if has_transacted:
                await write(scene.kv, coins)
            else:
                await together(*[partial(scene.kv.put, key, 1) for key in coins])
            await trio.sleep(1.1)
            for keys in ACCOUNTS[:2], ACCOUNTS[:20], ACCOUNTS, ACCOUNTS:
                assert await trips(far.get_many(keys)) == 1
            assert await trips(by_prefix(far)) == 1


@pytest.mark.parametrize(("has_transacted", "most"), [(False, 1), (True, 3)])
async def test_busy_counters_cost_more_only_after_a_transaction(has_transacted, most):
    async def count():
        for key in cycle(keys):
            await scene.kv.add(key)
            await trio.sleep(TRIP / 3)

    async with cluster(has_transacted=has_transacted) as scene, trio.open_nursery() as nursery:
        keys, far = ACCOUNTS[:4], await scene.client()
        nursery.start_soon(count)
        await far.get_many(keys)
        took = [await trips(far.get_many(keys)) for _ in range(9)]
        nursery.cancel_scope.cancel()
    assert max(took) <= most, took


async def test_keys_that_skip_versions_are_read_in_time():
    async def report():
        for key in cycle(KEYS):
            await scene.kv.set(key, round(trio.current_time() * 1e6), 1)
            await trio.sleep(TRIP / 2)

    async with cluster() as scene, trio.open_nursery() as nursery:
        far = await scene.client()
        nursery.start_soon(report)
        took = [await trips(by_keys(far)) for _ in range(4)]
        nursery.cancel_scope.cancel()
    assert max(took) <= 25, took


@pytest.mark.heavy
async def test_r14_a_hundred_keys_beside_sixteen_writers():
    async def work(kv):
        while True:
            await move(kv, *rng.sample(ACCOUNTS, 2))

    async def read():
        assert sum(vals(await far.get_many(ACCOUNTS)).values()) == 100

    async with cluster() as scene, trio.open_nursery() as nursery:
        await write(scene.kv, dict.fromkeys(ACCOUNTS, 1))
        far, *writers = await together(*[scene.client] * 17)
        rng = Random(far._client.cluster.me)
        for kv in writers:
            nursery.start_soon(work, kv)
        await trio.sleep(3 * TRIP)
        took = [await trips(read()) for _ in range(5)]
        nursery.cancel_scope.cancel()
    assert median(took) <= 10, "a single read may take more, above all with an empty cache"
