"""`delete_prefix` and `children`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AsyncExitStack
from functools import partial
from random import Random

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Unavailable, leases, open_kv
from paxoskv._base.gateway_keys import TOKENS, Content, with_flags
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.client.features.deletion import BATCH_KEYS
from paxoskv.limits import DEFAULT_KEEP, MAX_KEY_BYTES
from tests.support.expiring import expiring
from tests.support.queues import OTHER

HELD = Content(b"x", locks=1, session="s").to_value()
HIDDEN = Content(former="s").to_value()


async def put_all(kv: KV, keys: Iterable[str]) -> None:
    await map_concurrently(lambda key: kv.set(key, 0, 1), keys)


async def keys_of(kv: KV) -> list[str]:
    return [entry.key async for entry in kv.scan()]


async def names(kv: KV, *arguments: str) -> list[str]:
    return [name async for name in kv.children(*arguments)]


@pytest.mark.heavy
async def test_concurrent_deletions_count_each_key_once(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv), open_kv([members[0].address]) as other:
        await put_all(kv, ["a", "a0", *[f"a/{number}" for number in range(BATCH_KEYS + 5)]])
        counts = await map_concurrently(lambda each: each.delete_prefix("a/"), [kv, kv, other])
        assert sum(counts) == BATCH_KEYS + 5
        assert await keys_of(kv) == ["a", "a0"]
        assert await kv.delete_prefix("a/") == 0


async def test_what_a_program_may_hold_is_not_deleted(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv), kv.lock("a/lock"), kv.keep("a/kept", 1):
        for key, val in {"held": HELD, "hidden": HIDDEN, "flags": with_flags(b"x", 1)}.items():
            await kv.put(f"a/{key}", val)
        assert await kv.delete_prefix("a/") == 1
        assert await keys_of(kv) == ["a/held", "a/hidden", "a/kept", "a/lock"]


async def test_what_expires_is_deleted_but_no_lock(autojump_clock, caplog) -> None:
    async def hold() -> None:
        async with kv.semaphore(".pool", 2), kv.semaphore(".pool", 2):
            await kv.semaphore(".pool", 2).__aenter__()

    async with expiring() as (_, kv), kv.lock(".lock"), trio.open_nursery() as nursery:
        nursery.start_soon(hold)
        await trio.sleep(2)
        for key, val in {".held": HELD, ".hidden": HIDDEN, TOKENS + "x": 1}.items():
            await kv.put(key, val, ttl=60)
        protected = await keys_of(kv)
        assert ".pool#waiters-2" in protected
        for key, val in {".none": None, ".empty": [], ".uuids": [bytes(16)] * 2}.items():
            await kv.put(key, val, ttl=60)
        await kv.put(".permanent", [OTHER])
        assert await kv.delete_prefix(".", include_ttl=False) == 1
        assert await kv.delete_prefix(".") == 3
        assert await keys_of(kv) == protected
        with pytest.raises(TypeError, match="include_ttl is True or False"):
            await kv.delete_prefix(".", include_ttl="no")
        nursery.cancel_scope.cancel()
    assert caplog.messages == []


async def test_a_kept_value_stays_through_renewals_and_changes(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv), open_kv([members[0].address]) as other:
        async with kv.keep("a/kept", 1, ttl=3) as held:
            assert held.until - leases.now() <= 3
            for step in partial(trio.sleep, 0), partial(trio.sleep, 10), partial(held.set, 2):
                await step()
                assert await other.delete_prefix("a/") == 0
        await kv.put("a/kept", 2, ttl=3)
        assert await other.delete_prefix("a/") == 1


async def test_a_copy_of_a_held_value_and_a_damaged_value_are_deleted(autojump_clock) -> None:
    async with expiring() as (_, kv):
        for key in "a/held", "a/copy":
            await kv.put(key, Content(b"x", session="s", key="a/held").to_value())
        await kv._client.decide("set", "a/damaged", 0, b"\x1c")
        assert await kv.namespaced("a/").delete_prefix("") == 2
        assert await keys_of(kv) == ["a/held"]


async def test_values_that_expire_are_not_read_again(autojump_clock: MockClock) -> None:
    async def rounds(prefix: str, ttl: float | None) -> int:
        await map_concurrently(lambda n: kv.put(f"{prefix}{n}", n, ttl=ttl), range(20))
        await trio.sleep(1)
        async with open_kv([members[0].address]) as other:
            assert await other.delete_prefix(prefix) == 20
            return other.rounds

    async with expiring() as (members, kv):
        assert await rounds("a/", 60) == await rounds("b/", None)


async def test_a_deletion_judges_by_the_full_key(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await put_all(kv, [TOKENS + "x", ".gate", "a/", f"a/{TOKENS}x"])
        with pytest.raises(ValueError, match="would delete every key"):
            await kv.namespaced("").delete_prefix("")
        assert await kv.namespaced(".").delete_prefix("") == 1
        assert await kv.namespaced("a/").delete_prefix("") == 1
        assert await keys_of(kv) == [TOKENS + "x", "a/"]


@pytest.mark.parametrize("writes", [0, 2 * DEFAULT_KEEP])
async def test_a_key_that_changes_after_the_scan_is_judged_again(
    autojump_clock: MockClock, writes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    page, keys = Client.page, ["a/data", "a/held", "a/kept", "a/lock", "a/ttl"]

    async def racing_page(*arguments, **options):
        found = await page(*arguments, **options)
        monkeypatch.setattr(Client, "page", page)
        for _ in range(writes):
            await map_concurrently(lambda key: other.put(key, 2), keys)
        await other.put("a/data", 2)
        await other.put("a/held", HELD)
        await other.put("a/ttl", 2, ttl=60)
        await other.delete("a/lock")
        await stack.enter_async_context(other.lock("a/lock"))
        await stack.enter_async_context(other.keep("a/kept", 1))
        return found

    async with (
        expiring() as (members, kv),
        open_kv([members[0].address]) as other,
        AsyncExitStack() as stack,
    ):
        await put_all(kv, keys)
        monkeypatch.setattr(Client, "page", racing_page)
        assert await kv.delete_prefix("a/") == 2
        assert await keys_of(other) == ["a/held", "a/kept", "a/lock"]


@pytest.mark.heavy
@pytest.mark.parametrize("namespace", ["", "é/", "/" * (MAX_KEY_BYTES - 25)], ids=len)
async def test_children_are_the_keys_up_to_the_separator(
    autojump_clock: MockClock, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.client.features.children.KEYS_PER_NAME", 2)
    rng = Random(len(namespace))
    keys = sorted({"".join(rng.choices("//0.\U0010ffff", k=rng.randint(1, 6))) for _ in range(150)})
    async with expiring() as (members, whole):
        kv = whole.namespaced(namespace)
        await put_all(kv, keys)
        members[0].stop()  # it misses the deletions
        await map_concurrently(kv.delete, keys[::3])
        del keys[::3]
        members[0].start()
        members[1].stop()
        for prefix in ("", "/", "0/", "none"):
            for separator in ("/", "//", "\U0010ffff"):
                rests = [key[len(prefix) :] for key in keys if key.startswith(prefix)]
                expected = {prefix + "".join(rest.partition(separator)[:2]) for rest in rests}
                assert await names(kv, prefix, separator) == sorted(expected)
        assert await names(kv, "", "") == keys


async def test_children_omit_what_the_gateway_omits(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await put_all(kv, [*[f"{TOKENS}{number}" for number in range(40)], ".h", "a/z"])
        await map_concurrently(lambda number: kv.put(f"a/{number}", HIDDEN), range(40))
        await kv.put("b/hidden", HIDDEN)
        await kv.put("held", HELD)
        assert await names(kv, "") == [".h", "a/", "held"]
        assert await names(kv.namespaced(TOKENS), "") == await names(kv, TOKENS) == []


async def test_the_cost_of_children_follows_the_names(autojump_clock: MockClock) -> None:
    async def cost(prefix: str, count: int) -> tuple[int, int]:
        await trio.sleep(1)
        rounds, answered = kv.rounds, members[0].answered
        assert len(await names(kv, prefix)) == count
        return kv.rounds - rounds, members[0].answered - answered

    async with expiring(1) as (members, kv):
        for prefix, size in ("s/", 40), ("l/", 600):
            await put_all(kv, [f"{prefix}{name}/{n:03}" for name in "abc" for n in range(size)])
        small, large = await cost("s/", 3), await cost("l/", 3)
        assert large == pytest.approx(small, rel=0.2)
        rounds, _ = await cost("l/a/", 600)
        assert rounds == 2


async def test_children_continue_after_an_outage(autojump_clock: MockClock) -> None:
    async with expiring(1) as ((member,), kv):
        await put_all(kv, [f"{name}/{number}" for name in "ab" for number in range(40)])
        children = kv.children("")
        assert await anext(children) == "a/"
        member.stop()
        with pytest.raises(Unavailable):
            await anext(children)
        member.start()
        assert [name async for name in children] == ["b/"]
