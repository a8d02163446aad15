"""Writes whose callers are not told the outcome, in the network of ``tests.support.network``."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

from paxoskv import PaxosKVError, Unavailable, leases, open_kv
from paxoskv._base.tasks import unwrapped
from tests.support.network import network
from tests.support.winners import DROPPED

from .steps import addresses, warm

TIMEOUT = 0.5
"""The timeout of the client of :func:`two_clients`, in seconds."""

_ONE_WAY = 0.01


@asynccontextmanager
async def two_clients(n=3, **options):
    """Yield the members, a client with these options, and another client. Both are connected.

    Their cached versions age on trio's clock.
    """
    with mock.patch.object(leases, "now", trio.lowlevel.current_clock().current_time):
        async with (
            network(n) as members,
            open_kv(addresses(members), **{"timeout": TIMEOUT, **options}) as kv,
            open_kv(addresses(members)) as other,
        ):
            await warm(kv)
            await warm(other)
            yield members, kv, other


@asynccontextmanager
async def outage(members, kv, *, reaching=None):
    """Let a client hear nothing during a block. Afterwards, wait until it is connected again.

    Args:
        reaching: the members that get what it sends at the start of the block; by default, all.
    """

    async def isolate():
        await trio.sleep(1.5 * _ONE_WAY)
        for member in members:
            member.isolate(kv, math.inf)

    await trio.sleep(0.1)  # until the earlier writes have reached all members
    for member in members:
        member.set_distance(kv, _ONE_WAY if reaching is None or member in reaching else 1)
    with unwrapped():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(isolate)
            yield
    for member in members:
        member.set_distance(kv, 0)
        member.isolate(kv, 0)
    await trio.sleep(3)
    await warm(kv)


async def timed_out(call):
    """Return the ``Unavailable`` that a call raises."""
    with pytest.raises(Unavailable) as caught:
        await call
    return caught.value


async def outcome(call):
    """Return "won", or the name of the error that a call raises."""
    try:
        await call
    except PaxosKVError as error:
        return type(error).__name__
    return "won"


async def bury(kv, key):
    """Write a key until the members have dropped the version that is its latest now."""
    for _ in range(DROPPED):
        await kv.put(key, "theirs")
    await trio.sleep(0.1)


async def versions(kv, key):
    return [entry.ver for entry in await kv.history(key)]
