"""What `put`, `update` and `keep` refuse or preserve, in threads and in asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from paxoskv import sync
from paxoskv._base.gateway_keys import Content

from .apis import both, close, in_asyncio, result


@pytest.fixture
def kv(api: Any, paxoskv_cluster: sync.LocalCluster) -> Iterator[Any]:
    client = api.connect(paxoskv_cluster.addresses, timeout=30)
    yield client
    asyncio.run(close(client))


@both
@in_asyncio
async def test_a_view_refuses_a_held_key_by_its_full_name(kv: Any) -> None:
    await result(kv.put("a/held", Content(b"x", session="s", key="a/held").to_value()))
    view = kv.namespaced("a/")
    for write in lambda: view.put("held", 1), lambda: view.update("held", lambda _: 1):
        with pytest.raises(TypeError, match="the gateway holds 'held'"):
            await result(write())


@both
@in_asyncio
async def test_an_update_refuses_none_and_keeps_the_ttl(kv: Any) -> None:
    await result(kv.put("a", [1], ttl=600))
    with pytest.raises(TypeError, match="has returned None"):
        await result(kv.update("a", lambda old: old.append(2)))
    entry = await result(kv.update("a", lambda old: [*old, 3]))
    assert (entry.ver, entry.val, entry.ttl) == (1, [1, 3], 600)


@both
@in_asyncio
async def test_a_namespace_without_a_separator_is_refused(api: Any, kv: Any) -> None:
    for make in (
        kv.namespaced,
        kv.namespaced("a/").namespaced,
        lambda text: api.connect(["127.0.0.1:1"], namespace=text),
        lambda text: api.open_kv(["127.0.0.1:1"], namespace=text),
    ):
        with pytest.raises(ValueError, match="end it with a separator"):
            make("tenant1")
