"""``stored``: what keys cost that neither the client nor the members have in memory.

Most workloads use keys that they have just written, once. Real keys are older: they are only in a
member's store, and a key with several versions takes more rows there. So this workload writes all
keys, restarts the members, and lets new clients load a mirror. It repeats that with a second
version of each key, and then lets new clients ``get`` and ``put`` keys that no call has used since
the restart. The clients run in this process. The store's files stay in the page cache.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import trio

from bench.harness.progress import shown
from bench.harness.usage import cpu_time, usage
from bench.systems.paxoskv import PaxosKVCluster
from bench.workloads.idle import until_idle
from bench.workloads.keys import TIMEOUT, for_each, key
from paxoskv import KV, open_kv

from .growth import VALUE, get

MOST_KEYS: Final = 100_000
"""How many keys are stored, unless the run asks for fewer."""

CALLERS: Final = 64
"""How many callers share the calls of ``get`` and of ``put``."""

MOST_CALLS: Final = 4_000
"""How many calls they make in one repetition, if there are enough keys."""


async def measure_stored(
    cluster: PaxosKVCluster, keys: int, repetitions: int, emit: Callable[[dict[str, Any]], None]
) -> None:
    """Fill an empty cluster with so many keys, and emit a record for each repetition of each call.

    A record has ``keys``, the ``operation`` (``mirror``, ``get`` or ``put``), how often each key
    was ``written`` before (``once`` or ``twice``), the ``rate`` in keys per second, and the CPU
    time per key in µs: that of the ``clients``, that of the ``members``, and their sum, ``cpu``.

    Raises:
        RuntimeError: a key that was written is missing.
    """
    for written in "once", "twice":
        async with (
            open_kv(cluster.addresses, timeout=TIMEOUT) as kv,
            shown(lambda: f"stored: writing {keys:,} keys"),
        ):
            await for_each(iter(range(keys)), partial(_put, kv))
        await cluster.restart()
        await until_idle(lambda: sum(map(cpu_time, cluster.pids)))
        common = {"keys": keys, "written": written}
        for _ in range(repetitions):
            costs = await _per_key(cluster, keys, partial(_load_mirror, keys))
            emit({**common, "operation": "mirror", **costs})

    # A call brings its key into the members' memory, so each turn takes other keys.
    turns = repetitions * [("get", get), ("put", _put)]
    for turn, (operation, call) in enumerate(turns):
        numbers = range(turn % keys, keys, len(turns))[:MOST_CALLS]
        costs = await _per_key(cluster, len(numbers), partial(_call_each, call, numbers))
        emit({**common, "operation": operation, **costs})


async def _put(kv: KV, number: int) -> None:
    await kv.put(key(number), os.urandom(len(VALUE)))


async def _load_mirror(keys: int, kv: KV) -> None:
    async with kv.mirror("") as mirror:
        if len(mirror) != keys:
            raise RuntimeError(f"{keys} keys were written, and a mirror has {len(mirror)}")


async def _call_each(call: Callable[[KV, int], Awaitable[None]], numbers: range, kv: KV) -> None:
    await for_each(iter(numbers), partial(call, kv), CALLERS)


async def _per_key(
    cluster: PaxosKVCluster, keys: int, work: Callable[[KV], Awaitable[None]]
) -> dict[str, float]:
    """Let a new client work on so many keys, and return the rate and the CPU time per key."""
    pids = cluster.pids, [os.getpid()]
    async with open_kv(cluster.addresses, timeout=TIMEOUT) as kv:
        await kv.get("connect")
        began, before = trio.current_time(), usage(*pids)
        await work(kv)
        took, used = trio.current_time() - began, usage(*pids) - before
    clients, members = used.clients / keys * 1e6, used.members / keys * 1e6
    return {"rate": keys / took, "clients": clients, "members": members, "cpu": clients + members}
