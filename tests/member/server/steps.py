"""Steps that several tests of members with TLS take."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from bench.harness.cluster import Acceptor
from paxoskv import KV, open_kv

TIMEOUT = 60.0


def log(acceptor: Acceptor) -> str:
    return acceptor.directory.with_name(f"{acceptor.directory.name}.log").read_text()


@asynccontextmanager
async def client(acceptors: list[Acceptor], context: ssl.SSLContext) -> AsyncIterator[KV]:
    addresses = [each.address for each in acceptors]
    with trio.fail_after(2 * TIMEOUT):
        async with open_kv(addresses, timeout=TIMEOUT, ssl_context=context) as kv:
            yield kv
