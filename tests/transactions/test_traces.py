"""A transaction leaves no trace but its writes, and followers hear of those at once."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from paxoskv import Delete, LockTimeout, Put
from paxoskv._base.rights import Rights
from paxoskv.intents import PAUSE_KEY, RECORD, is_record_key
from tests.client.admin.purges import stored
from tests.client.together import together
from tests.support.network import ROUND_TRIP

from .clusters import STAGED, TRIP, cluster, vals, write

pytestmark = pytest.mark.no_lag

JOB, UNUSED = "jobs/1", "jobs/unused"
WRITES = {JOB: Delete(), UNUSED: Put(1)}


async def by_its_client(scene):
    await scene.abort(await scene.client(), WRITES)


async def by_the_members(scene):
    far, before = await scene.client(timeout=10 * TRIP), await scene.kv.latest(JOB)
    await scene.cut_off(far, STAGED, far.transact(WRITES, lambda _: WRITES))
    assert (await scene.kv.latest(JOB)).ver == before.ver + 2


async def by_each_in_turn(scene):
    for undo in by_its_client, by_the_members, by_its_client:
        await undo(scene)


undone = pytest.mark.parametrize("undo", [by_its_client, by_the_members])


async def news(watch):
    """Return what a watch delivers without a further write."""
    found = []
    with trio.move_on_after(0.5):
        while True:
            entry = await anext(watch)
            found.append((entry.key, entry.val))
    return found


@pytest.mark.parametrize("undo", [by_its_client, by_the_members, by_each_in_turn])
async def test_history_lists_each_write_once(undo):
    async with cluster() as scene:
        for val in "old", "new", "new":
            await scene.kv.put(JOB, val)
        await undo(scene)
        assert [each.val for each in await scene.kv.history(JOB)] == ["old", "new", "new"]
        assert await scene.kv.history(UNUSED) == []


WATCHES = {
    "watch": lambda kv, _: kv.watch(JOB),
    "watch after": lambda kv, seen: kv.watch(JOB, after=seen.ver),
    "prefix": lambda kv, _: kv.watch_prefix("jobs/"),
    "prefix after": lambda kv, seen: kv.watch_prefix("jobs/", after={JOB: seen.ver}),
}


@undone
async def test_watches_ignore_what_is_put_back_but_not_the_same_value_put_again(undo):
    async with cluster() as scene:
        kv = await scene.client(is_far=False)
        seen = await scene.kv.put(JOB, "mail")
        watches = [begin(kv, seen) for begin in WATCHES.values()] + [kv.watch(UNUSED)]
        hear = partial(together, *[partial(news, each) for each in watches])
        mail = [(JOB, "mail")]
        assert await hear() == [mail, [], mail, [], []]
        await undo(scene)
        assert await hear() == [[]] * 5
        for name in "watch after", "prefix after":
            assert await news(WATCHES[name](kv, seen)) == []
        await scene.kv.put(JOB, "mail")
        assert await hear() == [mail] * 4 + [[]]


@undone
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_watches_deliver_a_write_of_which_only_a_copy_is_left(undo, is_deleted):
    async with cluster() as scene:
        kv = await scene.client(is_far=False)
        seen = await scene.kv.put(JOB, "old")
        watches = [begin(kv, seen) for begin in WATCHES.values()]
        await together(*[partial(news, each) for each in watches])
        await (scene.kv.delete(JOB) if is_deleted else scene.kv.put(JOB, "missed"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(WRITES, JOB, Put("staged"))
            await undo(scene)
        watches += [WATCHES[name](kv, seen) for name in ("watch after", "prefix after")]
        heard = await together(*[partial(news, each) for each in watches])
        assert heard == [[(JOB, None if is_deleted else "missed")]] * 6


async def test_a_mirror_ignores_what_is_put_back_but_loads_it():
    async with cluster() as scene:
        await scene.kv.put(JOB, "mail")
        async with scene.kv.mirror("jobs/") as mirror:
            revision = mirror.revision
            await by_its_client(scene)
            assert not await mirror.wait(0.5, after=revision)
        async with scene.kv.mirror("jobs/") as later:
            assert {**mirror} == {**later} == {JOB: "mail"}


async def attempt(kv, *, retry_delay):
    """Let a job fail, and return its number of attempts; None: there is no job to run."""
    with suppress(LockTimeout):
        with suppress(OSError):
            async with kv.claim("jobs/", retry_delay=retry_delay, wait=2) as job:
                raise OSError
        return job.attempts
    return None


@undone
async def test_a_job_keeps_its_retry_delay_until_it_is_put_again(undo):
    async with cluster() as scene:
        await scene.kv.put(JOB, "mail")
        assert await attempt(scene.kv, retry_delay=600) == 1
        await undo(scene)
        assert await attempt(scene.kv, retry_delay=600) is None
        await scene.kv.put(JOB, "mail")
        assert await attempt(scene.kv, retry_delay=600) == 1


async def test_a_job_keeps_its_count_of_attempts():
    async with cluster() as scene:
        await scene.kv.put(JOB, "mail")
        assert await attempt(scene.kv, retry_delay=0.1) == 1
        await by_its_client(scene)
        assert [await attempt(scene.kv, retry_delay=0.1) for _ in range(2)] == [2, 3]


async def by_claim(kv):
    async with kv.claim("jobs/"):
        pass


async def by_watch_prefix(kv):
    await anext(kv.watch_prefix("jobs/"))


async def by_mirror(kv):
    async with kv.mirror("jobs/") as mirror:
        await mirror.wait()


@pytest.mark.parametrize("follow", [by_claim, by_watch_prefix, by_mirror])
async def test_a_follower_hears_of_a_transaction_as_soon_as_of_a_put(follow):
    async def delay_after(call):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, scene.kv)
            await trio.sleep(1)
            await call()
            written = trio.current_time()
        return trio.current_time() - written

    async with cluster() as scene:
        far = await scene.client()
        usual = await delay_after(partial(far.put, JOB, "mail"))
        await far.delete(JOB)
        delay = await delay_after(partial(write, far, {"jobs/2": "mail", "order": "paid"}))
        assert delay <= usual + 2 * ROUND_TRIP < 0.1


def records(scene):
    keys = {key for member in scene.members for key in stored(member) if is_record_key(key)}
    return keys - {PAUSE_KEY}


async def order(kv, number):
    await write(kv, {f"app/orders/{number}": 1, f"app/index/{number}": 1})


@pytest.mark.parametrize("rights", [None, Rights(write=("shared/", "app/"))], ids=["all", "some"])
async def test_transactions_in_turn_reuse_their_records(rights):
    async with cluster(has_transacted=False) as scene:  # a limited client may make the first one
        kv = await scene.client(rights=rights)
        for number in range(12):
            await order(kv, number)
        assert 1 <= len(records(scene)) <= 3
        assert {key.partition("#")[0] for key in records(scene)} == {"app/" if rights else ""}
        reader = await scene.client(rights=Rights(read=("app/",)))
        assert len(await reader.get_many(prefix="app/")) == 24
        await scene.kv.purge("app/", enable=True)
        await order(kv, 12)
        keys = ["app/orders/12", "app/index/12"]
        assert [*await reader.transact(keys, lambda _: None)] == keys


async def test_transactions_that_meet_in_a_slot_each_commit_whole(monkeypatch):
    async def count(kv, keys):
        for _ in range(4):
            await kv.transact(keys, lambda seen: {key: Put(seen[key].val + 1) for key in keys})

    monkeypatch.setattr("paxoskv.transactions._transaction.RECORD_SLOTS", 2)
    async with cluster() as scene:
        await write(scene.kv, dict.fromkeys("uvwxyz", 0))
        pairs = {(*keys,): await scene.client(timeout=30) for keys in ("uv", "wx", "yz")}
        await together(*[partial(count, kv, keys) for keys, kv in pairs.items()])
        assert vals(await scene.kv.get_many([*"uvwxyz"])) == dict.fromkeys("uvwxyz", 4)
        assert len(records(scene)) <= 2


async def test_a_key_that_resembles_a_record_is_an_ordinary_one():
    values = {"orders/1": "paid", "orders/1#transaction": "id", f"1{RECORD}s": "id"}
    async with cluster() as scene:
        await write(scene.kv, values)
        assert vals(await scene.kv.get_many(prefix="")) == {"a": 10, "b": 0} | values


@pytest.mark.parametrize(("write", "times"), [(Put("mail"), 1), (Delete(), 9)])
async def test_aborted_attempts_during_its_block_do_not_run_a_job_again(write, times):
    async with cluster() as scene:
        far = await scene.client()
        await scene.kv.put("jobs/1", "mail")
        async with scene.kv.claim("jobs/"):
            for _ in range(times):
                await scene.abort(far, {"jobs/1": write})
        assert await scene.kv.get("jobs/1") is None


async def test_a_function_does_not_see_the_attempts_of_its_own_call():
    """It compares a version that was read before the call, which may itself be a put-back one."""

    def plan(seen):
        versions.append(seen["a"].ver)
        if len(versions) < 3:
            nursery.start_soon(scene.kv.add, "compared")
        return {"a": Put(0)}

    async with cluster() as scene, trio.open_nursery() as nursery:
        far, versions = await scene.client(), []
        await scene.abort(far, {"a": Put(1)})
        await trio.sleep(2)
        read = await far.get("a")
        after = await far.transact(["a", "compared"], plan)
        assert after["a"].ver > read.ver + 2
        assert {*versions} == {read.ver}
