"""Every call lets other tasks run before it is refused, so a retry loop freezes nothing."""

from __future__ import annotations

import inspect
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio.testing import assert_checkpoints

from paxoskv import Denied, ProtocolError, PurgeRefused, WrongCluster, open_kv
from paxoskv._base.identity import Address, new_cluster
from tests.rights.clusters import guarded, limited
from tests.support.calls import CALLS, finish, start
from tests.support.network import in_memory, network

NEED_NO_RIGHTS = {"members", "token_base"}


@asynccontextmanager
async def denied():
    async with guarded(1) as (members, _), limited(members) as kv:
        yield kv


@asynccontextmanager
async def wrong_cluster():
    async with in_memory() as net:
        members = [net.run(*new_cluster([Address(name, 1)])) for name in ("one", "another")]
        async with open_kv([each.address for each in members]) as kv:
            yield kv


@asynccontextmanager
async def failed_handshake():
    async def serve(stream):
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await trio.sleep_forever()

    async with network(1) as (member,):
        member.serve = serve
        async with open_kv([member.address]) as kv:
            yield kv


REFUSALS = {Denied: denied, WrongCluster: wrong_cluster, ProtocolError: failed_handshake}


@pytest.mark.parametrize("kind", REFUSALS)
@pytest.mark.parametrize("is_view", [False, True])
async def test_every_call_yields_before_it_is_refused(autojump_clock, kind, is_view):
    async with REFUSALS[kind]() as client:
        kv = client.namespaced("v/").with_timeout(1) if is_view else client
        await trio.sleep(0.1)
        with pytest.raises(kind):
            await kv.get("k")
        frozen = []
        for name in sorted(CALLS.keys() - (NEED_NO_RIGHTS if kind is Denied else set())):
            started = start(name, kv)
            for _ in range(3):  # a block or an iterator is used again
                try:
                    with assert_checkpoints(), pytest.raises(kind):
                        await finish(started)
                except AssertionError:
                    frozen.append(name)
                if inspect.isawaitable(started):
                    started = start(name, kv)
            if inspect.iscoroutine(started):
                started.close()
        assert not frozen


async def test_a_watch_that_has_begun_yields_too(autojump_clock):
    async with guarded(1) as (members, admin), limited(members) as kv:
        await admin.put("config/k", 1)
        watch = kv.watch("config/k")
        await anext(watch)
        async with kv.keep("billing/k", 1) as held:
            kv._whole.lifetime.refusal = WrongCluster("as if the members had been replaced")
            for call in (lambda: anext(watch), lambda: held.set(2), lambda: kv.get_many([])):
                with assert_checkpoints(), pytest.raises(WrongCluster):
                    await call()
            kv._whole.lifetime.refusal = None


async def test_a_retry_loop_keeps_its_deadline(autojump_clock):
    async with denied() as kv:
        await trio.sleep(0.1)
        with trio.CancelScope() as scope:
            scope.cancel()
            with suppress(Denied):
                await kv.put("k", 1)
        assert scope.cancelled_caught
        with assert_checkpoints(), pytest.raises(PurgeRefused):
            await kv.purge("")
