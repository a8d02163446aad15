"""A purge is no change for a watch with ``every=True``, and never makes it skip one in silence."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
import trio

import paxoskv
from paxoskv import Compacted, Entry
from paxoskv._base.tasks import background_nursery
from paxoskv.client.admin import purging

from .test_every import (
    FAR,
    Lost,
    both,
    by_key,
    come_and_go,
    drain,
    expected,
    following,
    puts,
    step,
    sweeping,
    watch,
)

GAP = 10
"""After so many seconds, members have forgotten a version, and ended a feed that nobody reads."""


@pytest.fixture(autouse=True)
def _short_memory(monkeypatch):
    """Minutes of an idle cluster would take most of these tests' time."""
    monkeypatch.setattr("paxoskv.member.acceptor._recent.RECALL_TIME", 3.5)
    monkeypatch.setattr("paxoskv.member.acceptor._feed.FEED_TIME", 7)


async def purge(kv, count):
    """Purge "p/", and return the error of a watch that may have missed whole keys."""
    assert await kv.purge("p/", enable=True) == count
    unused = await kv.latest("p/unused")
    return Lost(Entry("p/", unused.ver, None, deleted=True))


# --- No error --------------------------------------------------------------------------


@pytest.mark.parametrize("trip", [0.002, FAR])
async def test_a_watcher_of_a_busy_outbox_ignores_purges(trip):
    async def produce(prefix):
        for number in range(4):
            written.extend(await come_and_go(kv, f"{prefix}/{number}"))
            await trio.sleep(0.02)

    async with sweeping() as scene:
        kv, written, counts = scene.kv, [], []
        async with following(watch(await scene.client(trip=trip), "p/")) as seen:
            for _ in range(3):
                async with trio.open_nursery() as nursery:
                    for number in range(4):
                        nursery.start_soon(produce, f"p/{len(counts)}/{number}")
                    await trio.sleep(0.05)
                    counts.append(await kv.purge("p/", enable=True))
                await trio.sleep(1)
    assert all(counts)
    assert by_key(seen) == expected(written)


@both
async def test_a_waiting_watcher_of_a_deleted_key_ignores_purges(monkeypatch, name):
    monkeypatch.setattr("paxoskv.member.acceptor._recent._MAX_PURGED", 2)  # so it must ask at once
    async with sweeping() as scene:
        kv = scene.kv
        async with following(watch(await scene.client(), name)) as seen:
            written = await come_and_go(kv, "p/k")
            for _ in range(2):  # the second purge finds no record of the key
                written += await come_and_go(kv, "p/other", "p/other", "p/other")
                await trio.sleep(0.2)
                await kv.purge("p/", enable=True)
            await trio.sleep(GAP)
            written += await puts(kv, "ab")
    assert by_key(seen) == expected(written, name)


@both
async def test_a_briefly_idle_watcher_of_a_deleted_key_ignores_a_purge(name):
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, name)
        await drain(changes)
        written = await come_and_go(kv, "p/k", "p/other", "p/other", "p/other")
        assert by_key(await drain(changes)) == expected(written, name)
        await purge(kv, 2)
        await trio.sleep(0.5)
        assert await puts(kv, "ab") == await drain(changes)


async def test_a_key_that_was_created_since_a_purge_shows_that_the_consumer_has_passed_it():
    async with sweeping() as scene:
        kv = scene.kv
        handled = await come_and_go(kv, "p/gone")
        await purge(kv, 1)
        handled += await puts(kv, [0], "p/new")
        await trio.sleep(GAP)
        written = await puts(kv, [1], "p/new") + await come_and_go(kv, "p/gone", "p/short")
        assert by_key(await drain(watch(kv, "p/", handled))) == expected(written)


# --- Compacted -------------------------------------------------------------------------


@pytest.mark.parametrize("pause", [0, GAP])
@pytest.mark.parametrize("is_created_again", [False, True])
async def test_a_key_that_is_purged_during_a_pause_is_delivered_or_reported(
    pause, is_created_again
):
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        await drain(changes)
        written = await come_and_go(kv, "p/k")
        await purge(kv, 1)
        later = await puts(kv, "a" * is_created_again)
        await trio.sleep(pause)
        seen = await drain(changes)
        if pause or seen != written + later:  # until then, the members remember the changes
            assert isinstance(seen[0], Lost)
            assert seen[1:] in (later, written + later)
        assert await puts(kv, "b") == await drain(changes)


@both
@pytest.mark.parametrize("is_created_again", [False, True])
async def test_a_key_whose_versions_only_the_feeds_recall_is_reported(name, is_created_again):
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, name)
        await drain(changes)
        async with following(kv.watch_prefix("q/")):  # it keeps the feeds alive
            await come_and_go(kv, "p/k")
            await purge(kv, 1)
            later = await puts(kv, "a" * is_created_again)
            await trio.sleep(GAP)
            lost, *rest = await drain(changes)
    assert isinstance(lost, Lost)
    assert rest == later or rest == [lost.latest]


@pytest.mark.parametrize("has_old_key", [False, True])
async def test_a_consumer_that_was_away_during_a_purge_is_told(has_old_key):
    async with sweeping() as scene:
        kv = scene.kv
        handled = [await kv.set("p/old", 1000, "old")] if has_old_key else []
        await come_and_go(kv, "p/k")
        lost = await purge(kv, 1)
        changes = watch(kv, "p/", handled)
        with pytest.raises(Compacted, match="purge may have forgotten keys under 'p/'") as raised:
            await anext(changes)
        assert Lost(raised.value.latest) == lost
        assert await puts(kv, "ab", "p/new") == await drain(changes)


async def test_a_purged_key_gets_its_tombstone_before_any_later_key():
    async with sweeping() as scene:
        kv = scene.kv
        handled = await puts(kv, [0], "p/z")
        await kv.delete("p/z")
        lost = await purge(kv, 1)
        new, tombstone = await kv.put("p/a", 0), await kv.latest("p/z")
        await trio.sleep(GAP)
        assert await drain(watch(kv, "p/", handled)) == [lost, tombstone, new]
        assert await drain(watch(kv, "p/", [tombstone])) == [lost, new]


@pytest.mark.parametrize("pause", [0, GAP])
@pytest.mark.parametrize("was_used", [False, True])
async def test_a_key_that_a_scan_looks_up_late_is_no_evidence(pause, was_used):
    """The page lacks "p/k". While the caller handles "p/a", a second purge precedes the lookup."""
    async with sweeping() as scene:
        kv = scene.kv
        handled = await come_and_go(kv, "p/k")
        await purge(kv, 1)
        handled += await puts(kv, [0], "p/a")
        changes = watch(kv, "p/", handled)
        assert await kv.put("p/a", 1) == await step(changes)
        gone = await come_and_go(kv, "p/short", *["p/k"] * was_used)
        lost = await purge(kv, 1 + was_used)
        await trio.sleep(pause)
        new = await kv.put("p/k", "new")
        seen = await drain(changes)
    before = seen[: seen.index(new)]  # a caller that has saved `new` is never told of the purge
    assert lost in before or all(each in before for each in gone)


async def test_a_consumer_may_save_the_entry_of_the_error_about_its_prefix():
    async with sweeping() as scene:
        await come_and_go(scene.kv, "p/part/k")
        await scene.kv.purge("p/part/", enable=True)  # so the key "p/" has no version
        (lost,) = await drain(watch(scene.kv, "p/", []))
        written = await puts(scene.kv, "ab")
        assert await drain(watch(scene.kv, "p/", [lost.latest])) in (written, [lost, *written])


async def test_a_later_step_keeps_a_key_that_was_deleted_after_the_plan(monkeypatch):
    async def step(run, start, end, ver):
        if start != "p/" and not late:
            late.append(await kv.delete("p/z"))
            await trio.sleep(0.1)
        return await take_step(run, start, end, ver)

    take_step, late = purging._Run._step, []
    monkeypatch.setattr(purging._Run, "_step", step)
    monkeypatch.setattr("paxoskv.paxos.purging.MAX_STEP_KEYS", 2)
    async with sweeping() as scene:
        kv = scene.kv
        await come_and_go(kv, "p/a", "p/a", "p/b", "p/c")
        await kv.put("p/z", 0)
        await purge(kv, 3)
        assert [await kv.latest("p/z")] == late
        await purge(kv, 1)


# --- Memory, and the recipe ------------------------------------------------------------


async def test_the_watch_forgets_purged_keys():
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        async with following(changes) as seen:
            for batch in range(4):
                await come_and_go(kv, *(f"p/{batch}/{number}" for number in range(5)))
                await trio.sleep(0.1)
                await purge(kv, 5)
    assert len(by_key(seen)) == 40
    held = [each for each in vars(changes).values() if isinstance(each, dict | list | set)]
    assert 0 < len({key for each in held for key in each if isinstance(key, str)}) <= 5


@pytest.mark.heavy
async def test_the_table_of_the_recipe_survives_kills_beside_writers_and_purges():
    async def change():
        while True:
            key = f"p/{rng.randrange(12)}"
            await (kv.put(key, rng.random()) if rng.random() < 0.5 else kv.delete(key))
            await trio.sleep(0.01)

    async def keep_purging():
        while True:
            await trio.sleep(0.1)
            purged.append(await kv.purge("p/", enable=True))

    page = (Path(__file__).parents[3] / "docs/keys.md").read_text(encoding="utf-8")
    (code,) = [each for each in re.findall(r"(?s)```python\n(.*?)```", page) if "_in_table" in each]
    exec(code, names := {"paxoskv": paxoskv})
    follow_in_table, rng, purged = names["follow_in_table"], Random(), []
    async with sweeping() as scene:
        kv, consumer = scene.kv, await scene.client(trip=0.004)
        with closing(sqlite3.connect(":memory:")) as db:
            for runs in range(2, 8, 2):
                async with background_nursery() as nursery:
                    for task in change, change, keep_purging:
                        nursery.start_soon(task)
                    while len(purged) < runs:
                        with trio.move_on_after(rng.uniform(0, 0.04)):
                            await follow_in_table(consumer, "p/", db)
                        await trio.sleep(rng.uniform(0, 0.04))
                await trio.sleep(3)  # members settle the writes that were cancelled
                for (key,) in db.execute("SELECT key FROM entries WHERE NOT deleted LIMIT 2"):
                    await kv.delete(key)  # only the table will remember it
                await kv.purge("p/")
                with trio.move_on_after(2):
                    await follow_in_table(consumer, "p/", db)
                rows = db.execute(
                    "SELECT key, ver, val FROM entries WHERE NOT deleted ORDER BY key"
                )
                assert [Entry(*row) for row in rows] == [each async for each in kv.scan("p/")]
    assert sum(purged) > 2
