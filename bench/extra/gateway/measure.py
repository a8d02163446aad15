"""Measures a gateway and Consul in turns, so that other load on the machine affects both alike."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import trio

from bench.harness import health
from bench.harness.cluster import measured_acceptors
from bench.harness.progress import say
from bench.harness.usage import cpu_time
from paxoskv._system import resource

from .client import Connection, Endpoint
from .servers import add_token, consul_processes, gateway_processes

GATEWAY: Final = "gateway"
CONSUL: Final = "Consul"

CONNECTIONS: Final = 16
VALUE_BYTES: Final = 100
LISTED: Final = 20
"""How many keys have the prefix of the blocking queries."""

QUERIES: Final = {"PUT": "", "GET": "?consistent"}
"""The methods whose rates are measured, each with its query."""

QUIET: Final = 0.2
"""The share of a core below which servers are taken to have read all the queries."""

TIMEOUT: Final = 60.0
"""Seconds for the blocking queries to arrive, or to be answered."""

Samples: TypeAlias = dict[tuple[str, str], list[float]]
"""For each figure and system, a value from each run."""


class Plan(NamedTuple):
    """How much to measure.

    Attributes:
        runs: how often each figure is taken.
        seconds: how long each load, and each idle period, lasts.
        keys: how many keys are read and written.
        queries: how many queries block.
    """

    runs: int = 5
    seconds: int = 3
    keys: int = 1000
    queries: int = 1000


class System(NamedTuple):
    """Where requests go, and all server processes. The first is the one that takes the requests."""

    name: str
    endpoint: Endpoint
    pids: list[int]

    def used(self) -> float:
        """Return the CPU seconds of all servers so far."""
        return sum(map(cpu_time, self.pids))


async def measure(plan: Plan, *, with_consul: bool) -> Samples:
    """Take all figures.

    Raises:
        RuntimeError: a server did not start, or a request has failed.
        trio.TooSlowError: a server did not answer.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # the servers inherit this
    samples: Samples = defaultdict(list)
    async with _systems(with_consul) as systems:
        for system in systems:
            await _fill(system.endpoint, plan.keys)
        for run in range(plan.runs):
            say(f"run {run + 1} of {plan.runs}")
            for what, system in product([*QUERIES, "queries"], systems[:: -1 if run % 2 else 1]):
                figures = _load(system, what, plan) if what in QUERIES else _block(system, plan)
                for figure, value in (await figures).items():
                    samples[figure, system.name].append(value)
    return dict(samples)


@asynccontextmanager
async def _systems(with_consul: bool) -> AsyncIterator[list[System]]:
    async with AsyncExitStack() as stack:
        acceptors = await stack.enter_async_context(measured_acceptors(3))
        cluster = "--cluster", ",".join(each.address for each in acceptors)
        token = await add_token("bench", "--write", "", *cluster)
        (gateway,) = await stack.enter_async_context(gateway_processes(1, *cluster, token=token))
        pids = [gateway.process.pid, *(each.process.pid for each in acceptors)]
        systems = [System(GATEWAY, gateway.endpoint, pids)]
        servers = []
        if with_consul:
            servers = await stack.enter_async_context(consul_processes(3))
            pids = [each.process.pid for each in servers]
            systems.append(System(CONSUL, servers[0].endpoint, pids))
        yield systems
        for server in servers:
            health.check("a server of Consul", server.process)


async def _fill(endpoint: Endpoint, keys: int) -> None:
    todo = [f"keys/{n + 1}" for n in range(keys)] + [f"listed/{n}" for n in range(LISTED)]

    async def write() -> None:
        while todo:
            await _put(endpoint, todo.pop(), bytes(VALUE_BYTES))

    async with trio.open_nursery() as nursery:
        for _ in range(CONNECTIONS):
            nursery.start_soon(write)


async def _put(endpoint: Endpoint, key: str, value: bytes) -> None:
    if (reply := await endpoint.call("PUT", f"kv/{key}", value)).status != 200:
        raise RuntimeError(f"a PUT has failed: {reply}")


async def _load(system: System, method: str, plan: Plan) -> dict[str, float]:
    """Return the requests per second, and the µs of CPU time for each: of all, and of the first."""
    command = ["wrk", "--threads=1", f"--connections={CONNECTIONS}", f"--duration={plan.seconds}"]
    command += ["--timeout=10", f"--script={Path(__file__).with_name('requests.lua')}"]
    if system.endpoint.token:
        command.append(f"--header=X-Consul-Token: {system.endpoint.token}")
    command += [system.endpoint.url, method, QUERIES[method], str(plan.keys), str(VALUE_BYTES)]
    before, first_before = system.used(), cpu_time(system.pids[0])
    done = await trio.run_process(command, capture_stdout=True)
    used, first = system.used() - before, cpu_time(system.pids[0]) - first_before
    requests, microseconds, errors = map(int, done.stdout.split()[-3:])
    if errors or not requests:
        raise RuntimeError(f"{system.name} has failed {errors} and answered {requests} {method}s")
    return {
        f"{method} rate": requests / microseconds * 1e6,
        f"{method} cpu": used / requests * 1e6,
        f"{method} first": first / requests * 1e6,
    }


async def _block(system: System, plan: Plan) -> dict[str, float]:
    """Return the percent of a core that idle queries take, and the ms until a change wakes all."""
    endpoint, path = system.endpoint, "kv/listed/?recurse"
    index = (await endpoint.call("GET", path)).consul_index
    value = f"{index:0{VALUE_BYTES}}".encode()
    connections: list[Connection] = []
    with trio.fail_after(2 * TIMEOUT + plan.seconds):
        async with AsyncExitStack() as stack:
            for _ in range(plan.queries):
                connections.append(await stack.enter_async_context(endpoint.connect()))
                await connections[-1].send("GET", f"{path}&index={index}&wait=10m")
            await _calm_down(system)
            first_before = cpu_time(system.pids[0])
            idle = await _share(system, plan.seconds)
            first = (cpu_time(system.pids[0]) - first_before) / plan.seconds
            began = trio.current_time()
            await _put(endpoint, "listed/0", value)
            for connection in connections:
                await connection.receive_some()
            took = trio.current_time() - began
            for connection in connections:
                reply = await connection.reply()
                if reply.status != 200 or reply.values["listed/0"] != value:
                    said = f"{reply.status} {reply.body[:100]!r}"
                    raise RuntimeError(f"{system.name} has answered without the change: {said}")
    await _calm_down(system)
    shares = {"idle": idle, "idle first": first, "idle without": await _share(system, plan.seconds)}
    return {figure: share * 100 for figure, share in shares.items()} | {"wake": took * 1e3}


async def _calm_down(system: System) -> None:
    with trio.move_on_after(TIMEOUT / 10):
        while await _share(system, 0.5) > QUIET:
            pass


async def _share(system: System, seconds: float) -> float:
    """Wait, and return the share of a core that the servers have used meanwhile."""
    before = system.used()
    await trio.sleep(seconds)
    return (system.used() - before) / seconds
