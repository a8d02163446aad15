"""``transact`` in threads and in asyncio."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from paxoskv import Put, sync

from .apis import both, close, in_asyncio, result


def move(seen: Any) -> Any:
    return {"a": Put(seen["a"].val - 1), "b": Put(seen["b"].val + 1)}


@both
@in_asyncio
async def test_the_function_runs_in_the_callers_thread(
    api: Any, paxoskv_cluster: sync.LocalCluster
) -> None:
    kv, threads = api.connect(paxoskv_cluster.addresses, timeout=30, namespace="shop/"), set()

    def fill(seen: Any) -> Any:
        threads.add(threading.get_ident())
        return None if "a" in seen else {"a": Put(10), "b": Put(0)}

    try:
        await result(kv.transact(iter([]), fill))
        after = await result(kv.transact(["a"], move))
        assert {key: each.val for key, each in after.items()} == {"a": 9, "b": 1}
        with pytest.raises(KeyError, match="absent"):
            await result(kv.transact(["a"], lambda seen: seen["absent"]))
        with pytest.raises(TypeError, match="not an async one"):
            await result(kv.transact(["a"], asyncio.sleep))
        assert threads == {threading.get_ident()}
    finally:
        await close(kv)


@pytest.mark.heavy
def test_r14_a_frequent_blocking_reader_sees_no_intent(paxoskv_cluster: sync.LocalCluster) -> None:
    with (
        sync.open_kv(paxoskv_cluster.addresses, timeout=30) as writer,
        sync.open_kv(paxoskv_cluster.addresses, timeout=30) as reader,
        ThreadPoolExecutor(2) as pool,
    ):
        writer.transact([], lambda _: {"a": Put(0), "b": Put(0)})
        moves = pool.submit(lambda: [writer.transact(["a", "b"], move) for _ in range(40)])
        versions = set()
        while not moves.done():
            versions.add(reader.get("b").ver)
        assert moves.result()[-1]["b"].val == 40
    assert {ver % 2 for ver in versions} == {1}, "the even versions are intents"
