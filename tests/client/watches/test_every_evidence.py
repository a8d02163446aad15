"""A watch takes a purge for handled only if it has delivered all that the purge has forgotten."""

from __future__ import annotations

import pytest
import trio

from paxoskv import Entry, TooLarge
from paxoskv.limits import KIB

from .test_every import Lost, by_key, come_and_go, drain, expected, puts, step, sweeping, watch


async def test_a_new_key_under_one_purged_prefix_is_no_evidence_for_another():
    async with sweeping() as scene:
        kv = scene.kv
        await come_and_go(kv, "p/a/gone")
        await kv.purge("p/a/", enable=True)
        handled = await puts(kv, [0], "p/a/new")
        await come_and_go(kv, "p/b/gone")
        await kv.purge("p/b/", enable=True)
        unused = await kv.latest("p/b/unused")
        lost = Lost(Entry("p/", unused.ver, None, deleted=True))
        assert await drain(watch(kv, "p/", handled)) == [lost]


@pytest.mark.parametrize("ver", [0, 10**6], ids=["next", "skipping"])
async def test_a_key_that_is_created_again_does_not_repeat_its_changes_from_before_a_purge(ver):
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/", [])
        assert await come_and_go(kv, "p/k") == await drain(changes)
        await kv.purge("p/", enable=True)
        assert await puts(kv, [0], "p/new") == await drain(changes)  # it then forgets the key
        assert await puts(kv, [1], "p/new") == await drain(changes)
        again = await (kv.set("p/k", ver, 0) if ver else kv.put("p/k", 0))
        assert await drain(changes) == [again]


async def test_a_new_key_does_not_overtake_the_backlog_of_a_purged_one():
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        await drain(changes)
        written = [*await puts(kv, [bytes(60 * KIB)] * 8), await kv.delete("p/k")]
        await kv.purge("p/", enable=True)
        written += await puts(kv, [0], "p/new")
        await trio.sleep(0.1)
        assert await drain(changes) == written


async def test_a_backlog_is_not_read_beyond_a_purge_of_which_the_watch_has_not_heard():
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        await drain(changes)
        written = await puts(kv, [bytes(60 * KIB)] * 8)
        await trio.sleep(0.1)
        assert await step(changes) == written[0]  # the rest needs a second page
        await kv.delete("p/k")
        _, gone = await come_and_go(kv, "p/short")
        await kv.purge("p/", enable=True)
        new = await kv.put("p/k", "new")
        seen = await drain(changes)
        assert any(isinstance(each, Lost) or each == gone for each in seen[: seen.index(new)])


async def test_a_purge_that_moves_a_key_is_no_evidence_for_the_keys_that_a_gap_has_hidden(
    monkeypatch,
):
    monkeypatch.setattr("paxoskv.member.acceptor.watches.MAX_PAGE_KEYS", 2)
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        await drain(changes)
        written = await come_and_go(kv, *(f"p/{number}" for number in range(12)))
        await kv.purge("p/", enable=True)
        await trio.sleep(0.1)
        seen = [await step(changes)]
        for member in scene.members:
            member.host.watches.release_all()
        seen += await drain(changes)
        assert len(seen) < len(written)
        assert any(isinstance(each, Lost) for each in seen)


async def test_no_change_after_the_first_entry_is_skipped_on_a_later_page(monkeypatch):
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_COLUMN_KEYS", 2)
    async with sweeping() as scene:
        kv, changes = scene.kv, watch(scene.kv, "p/")
        current = [await kv.put(f"p/{name}", 0) for name in "abcdek"]
        await trio.sleep(0.1)
        assert await step(changes) == current[0]
        written = await puts(kv, "xyz") + await come_and_go(kv, "p/z")
        assert by_key(await drain(changes)) == expected(current[1:] + written)


async def test_r12_too_many_current_bytes_are_refused(monkeypatch):
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_COLUMN_KEYS", 2)
    monkeypatch.setattr("paxoskv.client.features.every_prefix.MAX_MIRROR_BYTES", 100)
    async with sweeping() as scene:
        written = [await scene.kv.put(f"p/{name}", bytes(60)) for name in "abc"]
        with pytest.raises(TooLarge, match=r"after=\{\}"):
            await anext(watch(scene.kv, "p/"))
        assert await drain(watch(scene.kv, "p/", [])) == written
