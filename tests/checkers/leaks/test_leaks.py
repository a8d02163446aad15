"""No call leaves objects, threads or descriptors behind, however it ends, in any client."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import nullcontext, suppress
from functools import partial

import pytest

from paxoskv import PaxosKVError
from paxoskv._base.strictcbor import _MAX_CACHED_SCANS
from paxoskv.values import decode_value, encode_value
from tests.bridge.apis import result, using
from tests.tiers import sizes

from .census import leaked
from .clients import APIS
from .members import open_members
from .uses import TAKEN, USES

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("api", APIS.values(), ids=APIS)]

batches = pytest.mark.parametrize("uses", sizes(32, 128))


@pytest.fixture(autouse=True)
def _keep_nothing_else(monkeypatch):
    """pytest would keep each log record, and trio up to a thousand deadlines that are over."""
    monkeypatch.setattr("trio._core._run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD", -math.inf)
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(autouse=True)
def _fill_the_cache_of_scans():
    """Each lock adds an entry. Small batches would not fill the cache, and take it for a leak."""
    for number in range(_MAX_CACHED_SCANS):
        decode_value(encode_value([number]))


@pytest.fixture
def members(monkeypatch):
    monkeypatch.setattr("paxoskv.locks.claims.selection.FIRST_BACKOFF", 0.001)  # after a failed job
    with open_members(f"lock that is taken/{TAKEN}") as members:
        yield members


async def fill_the_pool_of_workers(api, kv, uses):
    """An asyncio client keeps a worker task for each of the most calls that were ever open at once.

    A caller that cancels its calls runs ahead of the portal thread, by up to a batch. On a busy
    machine, it would set a new record in batch after batch, which would look like a leak.
    """
    if api is APIS["aio"]:
        await asyncio.gather(*(kv.get("k") for _ in range(2 * uses)))


def check(api, members, uses, repeat, around=nullcontext):
    """Call ``repeat(use, kv, index)`` for each use, in its own namespace, and fail if any leaks."""

    async def main():
        async with using(api.open_kv(members.addresses, timeout=60)) as kv:
            await result(kv.get("k"))
            await fill_the_pool_of_workers(api, kv, uses)
            with around():
                for name, use in USES.items():
                    view = kv.namespaced(f"{name}/")
                    if left := await leaked(partial(repeat, use, view), uses, api.sleep):
                        leaks[name] = left

    leaks = {}
    api.run(main)
    assert not leaks


async def complete(use, kv):
    """Let a use end. Some are refused, such as `create` of a key that exists."""
    with suppress(PaxosKVError):
        await use(kv)


@batches
def test_r12_many_uses_leave_nothing(api, members, uses):
    async def here_or_apart(use, kv, index):
        once = partial(complete, use, kv)
        await (api.run_apart(once) if index % 2 else once())

    check(api, members, uses, here_or_apart)


@batches
def test_r12_many_uses_without_a_quorum_leave_nothing(api, members, uses):
    failed = set()

    async def fail(use, kv, _):
        try:
            await use(kv.with_timeout(0.001))
        except PaxosKVError:
            failed.add(use)

    check(api, members, uses, fail, members.outage)
    assert [name for name, use in USES.items() if use not in failed] == []


@batches
def test_r12_many_cancelled_uses_leave_nothing(api, members, uses):
    cancelled = set()

    async def cancel(use, kv, index):
        steps = (index % 16) ** 2 // 2  # from before the call to about its end
        if await api.cancel(partial(complete, use, kv), steps):
            cancelled.add(use)

    check(api, members, uses, cancel)
    assert [name for name, use in USES.items() if use not in cancelled] == []


@batches
def test_r12_many_closed_clients_leave_nothing(api, members, uses):
    async def in_own_client(use, view, index):
        timeout = 0.001 if index % 2 else 60  # some clients are closed while they still connect
        async with using(api.open_kv(members.addresses, namespace=view.namespace)) as kv:
            await complete(use, kv.with_timeout(timeout))

    check(api, members, uses // 8, in_own_client)  # without an open client, the counts hardly vary
