"""A cluster in this process."""

from __future__ import annotations

import socket

import pytest
import trio

from paxoskv import Entry, open_kv, open_local_cluster
from paxoskv._base.identity import Address
from paxoskv.member import local


async def test_an_acceptor_that_is_started_again_has_what_it_remembered() -> None:
    async with open_local_cluster() as cluster, open_kv(cluster.addresses) as kv:
        await kv.put("foo", 1)
        for index in range(3):
            cluster.stop(index)
        for index in range(3):
            await cluster.start(index)
        assert await kv.get("foo") == Entry("foo", 0, 1)


async def test_an_acceptor_is_stopped_and_started_once() -> None:
    async with open_local_cluster(2) as cluster:
        with pytest.raises(RuntimeError, match="acceptor 0 runs already"):
            await cluster.start(0)
        cluster.stop(0)
        with pytest.raises(RuntimeError, match="acceptor 0 does not run"):
            cluster.stop(0)
        for wrong in (2, -1, True, 0.0, "0"):
            with pytest.raises((TypeError, ValueError), match="the index of an acceptor"):
                cluster.stop(wrong)  # type: ignore[arg-type]
            with pytest.raises((TypeError, ValueError), match="the index of an acceptor"):
                await cluster.start(wrong)  # type: ignore[arg-type]
        await cluster.start(0)


async def test_an_acceptor_is_stopped_and_started_while_somebody_connects() -> None:
    async with open_local_cluster(1) as cluster:
        host, port = cluster.addresses[0].split(":")
        for _ in range(20):
            with socket.create_connection((host, int(port))):
                await trio.lowlevel.checkpoint()
                cluster.stop(0)
                await cluster.start(0)


@pytest.mark.parametrize("steps", range(0, 36, 5))
async def test_a_cluster_that_is_cancelled_leaves_no_socket_open(
    steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[trio.SocketListener] = []
    listening = local.listen

    async def listen(address: Address) -> list[trio.SocketListener]:
        listeners = await listening(address)
        opened.extend(listeners)
        return listeners

    monkeypatch.setattr(local, "listen", listen)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def cancel_later() -> None:
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()

        async with open_local_cluster():
            await trio.sleep_forever()
    assert all(each.socket.fileno() == -1 for each in opened)
