"""The local cluster for threads and for asyncio."""

from __future__ import annotations

import socket
import time
from typing import Any

import pytest

from paxoskv._base.identity import parse_address
from paxoskv.member.server.server import Server

from .apis import both, leaves_nothing, result, using


@both
@leaves_nothing
async def test_an_acceptor_has_ended_when_stop_returns(
    api: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or it could still answer the caller's next request, and a test's outage would not happen."""
    handle, served = Server.handle, set()

    async def end_slowly(server: Server, accepted: Any) -> None:
        served.add(accepted)
        try:
            await handle(server, accepted)
        finally:
            time.sleep(0.05)  # noqa: ASYNC251 - the cluster's thread loses the CPU
            served.remove(accepted)

    monkeypatch.setattr(Server, "handle", end_slowly)
    async with using(api.open_local_cluster(1)) as cluster:
        address = parse_address(cluster.addresses[0])
        with socket.create_connection(address) as connection:
            assert connection.recv(1), "the greeting"
            await result(cluster.stop(0))
            assert not served
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address).close()
