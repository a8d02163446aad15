"""A watch with ``every=True`` delivers each change once and in order, or says that it cannot."""

from __future__ import annotations

import copy
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from operator import attrgetter, length_hint

import pytest
import trio

from paxoskv import Compacted, Denied, Entry, ProtocolError, Put, open_kv
from paxoskv._base.rights import Rights
from paxoskv._base.strictcbor import encode_one
from paxoskv._base.tasks import background_nursery, map_concurrently
from paxoskv.limits import DEFAULT_KEEP, KIB
from paxoskv.paxos.messages import Accept, Ballot, Scan
from paxoskv.wire.frames import frame
from paxoskv.wire.greeting import PROTOCOL
from tests.client.steps import addresses
from tests.client.test_broken_keys import BROKEN, disagreeing, proposal
from tests.client.test_damaged_values import DAMAGED
from tests.support.network import STRANGER, network
from tests.transactions.clusters import COMMITTED, STAGED, TRIP, cluster, move, write

both = pytest.mark.parametrize("name", ["p/k", "p/"])

MANY = DEFAULT_KEEP + 4
"""After so many versions, a key has dropped its first ones."""

FAR = 0.15


@dataclass
class Lost:
    """A ``Compacted`` error."""

    latest: Entry


@asynccontextmanager
async def sweeping(*, has_transacted=False):
    """Run a cluster whose members forget old versions and feeds, as those with a process do."""

    async def sweep():
        while True:
            await trio.sleep(1)
            for member in scene.members:
                member.host.watches.sweep()

    async with cluster(has_transacted=has_transacted) as scene, background_nursery() as nursery:
        nursery.start_soon(sweep)
        yield scene


def watch(kv, name, after=None):
    """Watch the prefix or the key ``name``. For both, ``after`` is a list of entries."""
    versions = None if after is None else {entry.key: entry.ver for entry in after}
    if name.endswith("/"):
        return kv.watch_prefix(name, versions, every=True)
    return kv.watch(name, (versions or {}).get(name), every=True)


async def step(changes):
    try:
        return await anext(changes)
    except Compacted as error:
        return Lost(error.latest)


async def drain(changes, quiet=2):
    """Return what a watch delivers until it has been silent for some seconds."""
    seen = []
    while len(seen) < 1000:
        with trio.move_on_after(quiet) as waited:
            seen.append(await step(changes))
        if waited.cancelled_caught:
            return seen
    raise AssertionError(f"it never ends: {seen[-3:]}")


@asynccontextmanager
async def following(changes, pause=0):
    """Collect what a watch delivers during a block. It pauses after its first entry."""

    async def follow():
        seen.append(await step(changes))
        await trio.sleep(pause)
        while True:
            seen.append(await step(changes))

    seen = []
    async with background_nursery() as nursery:
        nursery.start_soon(follow)
        await trio.sleep(1)
        yield seen
        await trio.sleep(pause + 3)


def by_key(seen):
    """Return entries in the order of their keys, and each key's in the order of their arrival."""
    assert not [each for each in seen if isinstance(each, Lost)]
    return sorted(seen, key=attrgetter("key"))


def expected(written, name="p/"):
    watched = (entry for entry in written if entry.key.startswith(name))
    return sorted(watched, key=attrgetter("key", "ver"))


async def puts(kv, values, key="p/k"):
    return [await kv.put(key, val) for val in values]


async def come_and_go(kv, *keys):
    return [each for key in keys for each in (await kv.put(key, key), await kv.delete(key))]


# --- Nothing is lost -------------------------------------------------------------------


@both
@pytest.mark.parametrize(("trip", "pause"), [(0.002, 0), (FAR, 0), (0.002, 2)])
async def test_eight_writers_of_one_key_outrun_no_watcher(name, trip, pause):
    async with sweeping() as scene:
        writers = [await scene.client(is_far=False) for _ in range(8)]
        async with following(watch(await scene.client(trip=trip), name), pause) as seen:
            runs = await map_concurrently(partial(puts, values=range(5)), writers)
    assert seen == expected(entry for run in runs for entry in run)
    assert len(seen) == 40


@both
async def test_a_member_may_miss_changes_of_all_kinds(name):
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(await scene.client(), name)
        assert await drain(changes) == []
        scene.members[0].stop()
        written = await puts(kv, range(MANY)) + await come_and_go(kv, "p/k", "p/short")
        scene.members[0].start()
        scene.members[0].distances.clear()  # so its useless answers come first
        written += [await kv.put("p/k", 1, ttl=0.1)]
        await trio.sleep(5)
        written += [await kv.latest("p/k"), *await puts(kv, range(MANY))]
        assert by_key(await drain(changes)) == expected(written, name)


@both
async def test_a_set_may_skip_versions(name):
    async with sweeping() as scene:
        changes = watch(scene.kv, name)
        assert await drain(changes) == []
        for versions in (5, 6, 100, 10**9), (10**9 + 2,):
            written = [await scene.kv.set("p/k", ver, ver) for ver in versions]
            assert await drain(changes) == written


@both
async def test_a_new_key_under_a_purged_prefix_may_drop_its_first_versions(name):
    async with sweeping() as scene:
        await come_and_go(scene.kv, "p/old", "p/old")
        await scene.kv.purge("p/", enable=True)
        changes = watch(scene.kv, name)
        await drain(changes)
        written = await puts(scene.kv, range(MANY))
        assert await drain(changes) == written


@both
async def test_it_begins_with_the_current_entry_or_after_a_version(name):
    async with sweeping() as scene:
        written = await puts(scene.kv, range(MANY))
        assert await drain(watch(scene.kv, name)) == written[-1:]
        assert await drain(watch(scene.kv, name, written[:1])) == written[1:]
        assert await drain(watch(scene.kv, name, written)) == []
        written += await come_and_go(scene.kv, "p/short")
        assert by_key(await drain(watch(scene.kv, "p/", []))) == written
        assert await drain(watch(scene.kv, "p/")) == [written[MANY - 1]]


@both
@pytest.mark.no_lag
async def test_a_commit_of_an_equal_value_is_a_change_and_an_aborted_attempt_is_none(name):
    async with sweeping(has_transacted=True) as scene:
        kv, far = scene.kv, await scene.client()
        idle, written = watch(kv, name), [await kv.put("p/k", 1)]
        assert await anext(idle) == written[0]
        async with following(watch(kv, name)) as seen:
            for _ in range(2):
                await scene.abort(far, {"p/k": Put(2), "p/never": Put(2)})
                written.append((await write(kv, {"p/k": 1, "q": 1}))["p/k"])
            await scene.abort(far, {"p/k": Put(2)})
        assert seen == written
        assert await drain(idle) == written[1:]


@both
@pytest.mark.no_lag
@pytest.mark.parametrize(("trips", "values"), [(STAGED, [1]), (COMMITTED, [1, 0])])
async def test_the_transaction_of_a_dead_client_shows_only_if_it_commits(name, trips, values):
    async with sweeping(has_transacted=True) as scene:
        far = await scene.client(timeout=5 * TRIP)
        await write(scene.kv, {"p/k": 1, "q": 0})
        async with following(watch(scene.kv, name)) as seen:
            assert await scene.cut_off(far, trips, move(far, "p/k", "q"))
        assert (await scene.kv.get("p/k")).ver == 3
    assert [entry.val for entry in seen] == values


@pytest.mark.parametrize("name", ["k", ""])
async def test_a_namespace_and_a_limited_certificate(name):
    async with sweeping() as scene:
        reader = await scene.client(rights=Rights(read=("app/",), write=()))
        view, first = reader.namespaced("app/"), await scene.kv.put("app/k", "first")
        changes = view.watch(name, every=True) if name else view.watch_prefix("", every=True)
        assert await anext(changes) == Entry("k", 0, first.val)
        await scene.kv.put("k", "of another team")
        assert await puts(scene.kv.namespaced("app/"), range(MANY), "k") == await drain(changes)
        with pytest.raises(Denied):
            await anext(watch(reader, name or "other/", [Entry("k", 0, 0)] if name else []))


# --- The members' memory ---------------------------------------------------------------


@both
@pytest.mark.parametrize(("pause", "is_lost"), [(29, False), (63, True)])
async def test_members_remember_versions_for_half_a_minute(name, pause, is_lost):
    async with sweeping() as scene:
        changes, first = watch(scene.kv, name), await scene.kv.put("p/k", 0)
        assert await anext(changes) == first
        await trio.sleep(25)  # so the generation of these versions soon becomes the old one
        written = await puts(scene.kv, range(MANY))
        await trio.sleep(pause)
        last = written[-1]
        assert await drain(changes) == ([Lost(last), last] if is_lost else written)
        assert await puts(scene.kv, "ab") == await drain(changes)


@both
@pytest.mark.parametrize(("size", "is_lost"), [(63 * KIB, False), (64 * KIB, True)])
async def test_members_do_not_remember_a_large_value(name, size, is_lost):
    async with sweeping() as scene:
        kv, first = scene.kv, await scene.kv.put("p/k", 0)
        beside = await puts(kv, [0], "q")
        pairs = ("p/k", bytes(size)), ("q", 1)  # one frame has both
        large, small = await map_concurrently(lambda pair: kv.put(*pair), pairs)
        written, others = await map_concurrently(partial(puts, kv, range(MANY)), ["p/k", "q"])
        last = written[-1]
        seen = await drain(watch(kv, name, [first]))
        assert seen == ([Lost(last), last] if is_lost else [large, *written])
        assert await drain(watch(kv, "q", beside)) == [small, *others]


@pytest.mark.parametrize(("others", "is_lost"), [(1, False), (6, True)])
async def test_other_keys_may_fill_the_members_memory(monkeypatch, others, is_lost):
    monkeypatch.setattr("paxoskv.member.acceptor._recent._GENERATION_BYTES", 40 * KIB)
    async with sweeping() as scene:
        first, *written = await puts(scene.kv, range(MANY))
        await puts(scene.kv, others * [bytes(20 * KIB)], "other")
        last = written[-1]
        seen = await drain(watch(scene.kv, "p/k", [first]))
        assert seen == ([Lost(last), last] if is_lost else written)


# --- Errors ----------------------------------------------------------------------------


@both
@pytest.mark.parametrize("count", [0, 3])
async def test_a_version_that_the_key_has_never_reached_is_refused(name, count):
    async with sweeping() as scene:
        await puts(scene.kv, range(count))
        changes = watch(scene.kv, name, [Entry("p/k", count, 0)])
        for _ in range(2):
            with pytest.raises(ValueError, match=f"'p/k'.* never reached version {count}.*rebuild"):
                await drain(changes)


@both
async def test_members_of_the_previous_release_are_named(monkeypatch, name):
    monkeypatch.setattr("paxoskv.wire.greeting.HIGHEST", 17)
    async with network() as members, open_kv(addresses(members)) as kv:
        await kv.put("p/k", 0)
        with pytest.raises(ProtocolError, match=r"needs all members upgraded.*0\.16\.0: member"):
            await anext(watch(kv, name))
        async with open_kv(addresses(members)) as unconnected:
            with pytest.raises(ProtocolError, match="needs all members upgraded"):
                await anext(watch(unconnected, name))


@pytest.mark.no_lag
async def test_a_client_of_the_previous_release_hears_of_no_range_versions(monkeypatch):
    def hello(client):
        return frame(encode_one([PROTOCOL, [17, 17], client]))

    async with sweeping() as scene:
        await scene.kv.purge("p/", enable=True)
        (current,) = await scene.members[0].ask(Scan("p/", ""))
        monkeypatch.setattr("tests.support.network.encode_hello", hello)
        (previous,) = await scene.members[0].ask(Scan("p/", ""))
    assert (bool(current.purges), current.purged) == (True, (1,))
    assert previous == current._replace(purges=0, purged=())


async def test_a_damaged_value_stops_neither_its_key_nor_the_others():
    async with sweeping() as scene:
        written = await puts(scene.kv, [0], "p/a")
        await scene.kv.put("p/a", DAMAGED)
        written += await puts(scene.kv, [2], "p/a") + await puts(scene.kv, "xy", "p/b")
        changes = watch(scene.kv, "p/", [])
        assert await anext(changes) == written[0]
        with pytest.raises(ProtocolError, match=r"'p/a' version 1: .* damaged"):
            await anext(changes)
        assert await drain(changes) == written[1:]


async def test_a_version_about_which_members_disagree_stops_no_other_key():
    def accept(value):
        return Accept(BROKEN, Ballot(5, STRANGER), proposal(value))

    async with disagreeing(accept) as (_, kv):
        await kv.set("k", BROKEN.ver + 1, "repaired")
        written = await puts(kv, "xy", "other")
        changes = kv.watch_prefix("", {"k": BROKEN.ver - 1}, every=True)
        with pytest.raises(ProtocolError, match=r"'k'.* two proposals .* version 47$"):
            await anext(changes)
        assert [await anext(changes) for _ in written] == written


# --- Copies ----------------------------------------------------------------------------


async def test_a_copy_of_a_watch_continues_at_the_same_version():
    async with sweeping() as scene:
        changes = watch(scene.kv, "p/k")
        assert await drain(changes) == []
        before_all, written = copy.copy(changes), await puts(scene.kv, range(4))
        assert await anext(changes) == written[0]
        await anext(changes)
        assert length_hint(changes)
        assert await drain(copy.copy(changes)) == written[2:] == await drain(changes)
        assert await drain(before_all) == written


async def test_a_copy_hides_no_loss():
    async with sweeping() as scene:
        first, *_, last = await puts(scene.kv, range(MANY))
        await trio.sleep(63)
        changes = watch(scene.kv, "p/k", [first])
        with pytest.raises(
            Compacted, match=r"'p/k' is version 19.* missed changes.* iterate again"
        ):
            await anext(changes)
        assert (await drain(copy.copy(changes)))[-2:] == [Lost(last), last]
        assert await drain(changes) == [last]


async def test_the_watch_of_a_prefix_cannot_be_copied():
    async with sweeping() as scene:
        with pytest.raises(TypeError, match="with `after` to continue"):
            copy.copy(watch(scene.kv, "p/"))
