"""Times the features on a new cluster."""

from __future__ import annotations

import asyncio
import gc
import os
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from itertools import product
from typing import Any, Final, NamedTuple

import trio

from bench.harness.cluster import measured_acceptors
from bench.harness.progress import say
from bench.report import significant
from paxoskv import aio, open_kv, sync

from .interfaces import ROOT, TIMEOUT, Blocking, Command, Gateway, open_gateway, without_loop
from .work import COMMAND, FEATURES, GATEWAY, Data, Feature

INTERFACES: Final = "trio", "threads", "asyncio", "command", "gateway"

ITEMS: Final = {"small": 0, "3KB": 85}
"""The sizes of values, and how many nested dicts each has."""

KEYS_PER_CALL: Final = 20
"""A feature of single calls makes one for this many keys, since calls cost much more."""

MOST_CHANGES: Final = 2000
"""The longest backlog of a watch. The members must still remember its first change."""

WRITERS: Final = 64
"""How many tasks write the keys that a feature needs."""

PAUSE: Final = 0.02
"""Members rest if they use almost no CPU time for this many seconds."""

MOST_PAUSES: Final = 100


class Cost(NamedTuple):
    """Microseconds of CPU time for each key, call or change."""

    caller: float
    members: float

    def __str__(self) -> str:
        return f"{significant(self.caller)} + {significant(self.members)}"


_Timed = Callable[[object], Coroutine[Any, Any, Cost]]


def _cpu_time(*pids: int) -> float:
    """Return what processes have used. ``/proc`` counts in steps of 10 ms, which is too coarse."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # as clock_getcpuclockid does


def _own_time() -> float:
    return time.process_time() + os.times().children_user + os.times().children_system


@dataclass
class _Survey:
    """The measurements on one cluster. They block, and run event loops of their own."""

    addresses: list[str]
    members: list[int]
    gateway: Gateway
    writer: sync.KV
    size: str
    keys: int

    def run(self, names: Collection[str]) -> dict[tuple[str, str], Cost]:
        costs = {}
        if any(FEATURES[name].keys == "shared" for name in names):
            trio.run(self._fill, self._data("shared/", self.keys))
        for (name, feature), interface in product(FEATURES.items(), INTERFACES):
            others = {"command": COMMAND.get(name), "gateway": GATEWAY.get(name)}
            if name in names and (work := others.get(interface, feature.python)):
                trio.from_thread.check_cancelled()
                cost = costs[name, interface] = self._cost(name, feature, interface, work)
                say(f"{name}, {self.size}, {self.keys:,} keys, {interface}: {cost}")
        return costs

    def _data(self, prefix: str, count: int) -> Data:
        """Return keys whose values all differ. Equal ones would hit a cache in the decoder."""
        items = [{"id": n, "name": f"item {n}", "price": n / 4} for n in range(ITEMS[self.size])]
        rest = {"port": 8080, "tags": ["a", "b"], "note": "x" * 40, "items": items}
        keys = (f"{ROOT}{prefix}{number:07}" for number in range(count))
        return Data(ROOT + prefix, {key: {"host": key, **rest} for key in keys}, self.writer)

    async def _fill(self, *datas: Data) -> None:
        async def write() -> None:
            for key, val in pairs:
                await kv.put(key, val)

        pairs = (pair for data in datas for pair in data.values.items())
        async with open_kv(self.addresses, timeout=TIMEOUT) as kv, trio.open_nursery() as nursery:
            for _ in range(WRITERS):
                nursery.start_soon(write)

    async def _change(self, *datas: Data) -> None:
        async def write(data: Data, key: str, hosts: list[str]) -> None:
            await kv.put(key, None)
            for host in hosts:
                await kv.put(key, data.values[host])

        async with open_kv(self.addresses, timeout=TIMEOUT) as kv, trio.open_nursery() as nursery:
            for data in datas:
                for key, hosts in data.changes().items():
                    nursery.start_soon(write, data, key, hosts)

    def _members_time(self) -> float:
        """Wait until the members rest, since they work on after a reply. Return their CPU time."""
        used = _cpu_time(*self.members)
        for _ in range(MOST_PAUSES):
            time.sleep(PAUSE)
            before, used = used, _cpu_time(*self.members)
            if used - before < PAUSE / 20:
                break
        return used

    def _cost(self, name: str, feature: Feature, interface: str, work: Callable[..., Any]) -> Cost:
        count = self.keys
        if feature.unit == "call":
            count = 1 if interface == "command" else max(count // KEYS_PER_CALL, 1)
        elif feature.unit == "change":
            count = min(count, MOST_CHANGES)
        if feature.keys == "shared":
            data, warm_up = self._data("shared/", count), self._data("shared/", 1)
            warm_up.prefix = warm_up.first
        else:
            data = self._data(f"{name}/{interface}/", count)
            warm_up = self._data(f"warm-up/{name}/{interface}/", 1)
        if feature.keys == "own":
            trio.run(self._fill, warm_up, data)
        elif feature.keys == "busy":
            trio.run(self._change, warm_up, data)
        clock = partial(_cpu_time, self.gateway.pid) if interface == "gateway" else _own_time

        async def timed(client: object) -> Cost:
            async def once(data: Data) -> Any:
                result = work(client, data)
                return await result if isawaitable(result) else result

            if (interface, feature.unit) != ("command", "call"):  # a new process stays cold
                await once(warm_up)  # connects, and imports what is loaded on first use
            gc.collect()  # otherwise this measurement might pay for the garbage of the last
            members, caller = self._members_time(), clock()
            right = await once(data)
            caller, members = clock() - caller, self._members_time() - members
            assert right == count, f"{name} through {interface}: {right} of {count} were right"
            return Cost(caller / count * 1e6, members / count * 1e6)

        cost = self._with_client(interface, timed)
        assert not (feature.empties and [*self.writer.scan(data.prefix, limit=1)]), "keys are left"
        return cost

    def _with_client(self, interface: str, timed: _Timed) -> Cost:
        """Run a measurement with a new client, which has nothing in its cache."""

        async def opened(opener: Callable[..., Any]) -> Cost:
            async with opener(self.addresses, timeout=TIMEOUT) as kv:
                return await timed(kv)

        if interface == "trio":
            return trio.run(opened, open_kv)
        if interface == "asyncio":
            return asyncio.run(opened(aio.open_kv))
        if interface == "threads":
            with sync.open_kv(self.addresses, timeout=TIMEOUT) as kv:
                return without_loop(timed(Blocking(kv)))
        if interface == "command":
            return without_loop(timed(Command(self.addresses)))
        with closing(self.gateway.connection):  # the gateway would close an idle one
            return without_loop(timed(self.gateway))


async def measure(names: Collection[str], size: str, keys: int) -> dict[tuple[str, str], Cost]:
    """Return the costs by feature and interface, for one size of values and number of keys."""

    def run() -> dict[tuple[str, str], Cost]:
        with sync.open_kv(addresses, timeout=TIMEOUT) as writer:
            return _Survey(addresses, members, gateway, writer, size, keys).run(names)

    async with measured_acceptors() as acceptors:
        addresses = [acceptor.address for acceptor in acceptors]
        members = [acceptor.process.pid for acceptor in acceptors]
        async with open_gateway(Command(addresses)) as gateway:
            return await trio.to_thread.run_sync(run, abandon_on_cancel=True)
