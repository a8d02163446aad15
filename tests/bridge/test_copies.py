"""Copying, pickling and entering again either work or say what to do, on all three clients."""

from __future__ import annotations

import asyncio
import copy
import pickle
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
import trio

import paxoskv
from paxoskv import aio, sync

from .apis import result, using

WORKS = None

# For each object: on trio, and on sync and aio, either WORKS or a part of the error's advice.
# fmt: off
TABLE: dict[str, dict[str, tuple[str | None, str | None]]] = {
    "copy": {
        "opening":      ("call that function again",) * 2,
        "scan":         ("call it again",) * 2,
        "watch":        (WORKS, "call it again"),
        "watch_prefix": ("call it again",) * 2,
    },
    "pickle": {
        "opening":      ("call that function again",) * 2,
        "cluster":      ("pass its `addresses`",) * 2,
        "client":       (r"call open_kv\(\) in the other process", WORKS),
        "lock":         (r"call lock\(\)", WORKS),
        "semaphore":    (r"call lock\(\), semaphore\(\)", WORKS),
        "keep":         (r"or keep\(\) in the other process", WORKS),
        "held":         ("call this on the original",) * 2,
        "mirror":       (r"call mirror\(\) in the other process", WORKS),
        "scan":         ("call it again",) * 2,
        "watch":        ("call it again",) * 2,
        "watch_prefix": ("call it again",) * 2,
    },
}
"""What does not simply work. `deepcopy` does what `pickle` does."""
# fmt: on

DUPLICATE: dict[str, Callable[[Any], Any]] = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda original: pickle.loads(pickle.dumps(original)),
}

ENTRY = paxoskv.Entry("a/1", 0, 1)


def on(api: Any, test: Callable[[], Awaitable[None]]) -> None:
    trio.run(test) if api is paxoskv else asyncio.run(test())


async def objects(api: Any, stack: AsyncExitStack) -> dict[str, tuple[Any, Callable[..., Any]]]:
    """Return each kind of object, with a function that checks that it works."""

    async def opens(opening: Any) -> None:
        async with using(opening) as client:
            await reads(client)

    async def reads(client: Any) -> None:
        assert await result(client.get("a/1")) == ENTRY

    async def lists(other: Any) -> None:
        assert other.addresses == cluster.addresses

    async def holds(block: Any) -> None:
        async with using(block) as entered:
            assert await result(whole.get("app/" + entered.key))

    async def changes(other: Any) -> None:
        assert (other.key, other.token, other.lost) == (held.key, held.token, False)
        await result(other.set(2))

    async def mirrors(other: Any) -> None:
        async with using(other):
            assert other == {"a/1": 1}

    async def iterates(entries: Any) -> None:
        assert await result(next(entries) if api is sync else anext(entries)) == ENTRY

    async def equals(other: Any) -> None:
        assert other in (ENTRY, {"a/1": ENTRY}) or [*other] == [("a/1", 1)]

    def enter(manager: Any) -> Awaitable[Any]:
        return stack.enter_async_context(using(manager))

    cluster = await enter(api.open_local_cluster())
    whole = await enter(api.open_kv(cluster.addresses, timeout=30))
    opening = api.open_kv(cluster.addresses, timeout=30, namespace="app/")
    kv = await enter(opening)
    await result(kv.put("a/1", 1))
    held, mirror = await enter(kv.keep("held", 1, ttl=60)), await enter(kv.mirror("a/"))
    return {
        "opening": (opening, opens),
        "cluster": (cluster, lists),
        "client": (kv, reads),
        "lock": (kv.lock("lock"), holds),
        "semaphore": (kv.semaphore("semaphore", 2), holds),
        "keep": (kv.keep("keep", [1]), holds),
        "held": (held, changes),
        "mirror": (mirror, mirrors),
        "items": (mirror.items(), equals),
        "entry": (await result(kv.get("a/1")), equals),
        "entries": (await result(kv.get_many(["a/1"])), equals),
        "scan": (kv.scan("a/"), iterates),
        "watch": (kv.watch("a/1"), iterates),
        "watch_prefix": (kv.watch_prefix("a/"), iterates),
    }


each_api = pytest.mark.parametrize("api", [paxoskv, sync, aio], ids=["trio", "sync", "aio"])


@pytest.mark.heavy
@each_api
@pytest.mark.parametrize("how", DUPLICATE)
def test_a_duplicate_works_or_says_what_to_do(api: Any, how: str) -> None:
    async def test() -> None:
        async with AsyncExitStack() as stack:
            for name, (original, check) in (await objects(api, stack)).items():
                row = TABLE["copy" if how == "copy" else "pickle"].get(name, (WORKS, WORKS))
                if (advice := row[api is not paxoskv]) is WORKS:
                    await check(DUPLICATE[how](original))
                else:
                    with pytest.raises((TypeError, RuntimeError), match=advice):
                        await check(DUPLICATE[how](original))
                if name != "opening":
                    await check(original)

    on(api, test)


@each_api
def test_a_copy_of_a_mirror_keeps_its_values(api: Any) -> None:
    async def test() -> None:
        async with AsyncExitStack() as stack:
            found = await objects(api, stack)
            (kv, _), (mirror, _) = found["client"], found["mirror"]
            before = copy.copy(mirror)
            await result(kv.put("a/1", 2))
            assert await result(mirror.wait(30, after=before.revision))
            with pytest.raises(trio.ClosedResourceError):
                await result(before.wait(30))
            assert (before, mirror) == ({"a/1": 1}, {"a/1": 2})

    on(api, test)


@each_api
def test_entering_again_works_or_says_what_to_do(api: Any) -> None:
    async def test() -> None:
        async with AsyncExitStack() as stack:
            found = await objects(api, stack)
            for name in ("lock", "semaphore", "keep", "mirror") * 2:
                original, check = found[name]
                await check(original)
            (opening, opens), (kv, reads) = found["opening"], found["client"]
            with pytest.raises(RuntimeError, match="call that function again"):
                await opens(opening)
            await reads(kv)
        with pytest.raises(RuntimeError, match="call that function again"):
            await opens(opening)
        if api is not paxoskv:
            with pytest.raises(trio.ClosedResourceError, match=r"call connect\(\) for a new one"):
                await opens(kv)

    on(api, test)
