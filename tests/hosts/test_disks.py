"""Acceptors on real file systems: full, read-only, copied, and without power."""

from __future__ import annotations

from bench.cluster import acceptor_processes
from paxoskv import Entry, open_kv

from .tools import Security


async def test_a_write_survives_a_restart(security: Security) -> None:
    async with acceptor_processes(1, *security.options()) as acceptors:
        addresses = [acceptors[0].address]
        async with open_kv(addresses, ssl_context=security.context()) as kv:
            await kv.put("foo", 1)
            await acceptors[0].kill()
            acceptors[0] = await acceptors[0].start_again()
            assert await kv.get("foo") == Entry("foo", 0, 1)
