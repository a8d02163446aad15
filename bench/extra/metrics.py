"""``python -m bench metrics``: what ``serve --metrics`` costs, in CPU time of the members.

Two clusters run at the same time, one of them with the option and a scraper. Both get the same
calls, in turns of a few milliseconds, so that other load on the machine affects both alike. Probes
and scrapes cost the same at any throughput, so their share is too high on a machine that is busy.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Final, NoReturn

import click
import trio

from bench.harness.cluster import Acceptor, measured_acceptors
from bench.harness.running import run_measurement
from bench.harness.usage import cpu_time
from paxoskv import KV, open_kv

SCRAPE_INTERVAL: Final = 5.0
"""Seconds between two scrapes of each member: three times as often as is usual."""

TURN: Final = 0.05
"""About how many seconds one cluster works before it is the other's turn."""

_VALUE: Final = bytes(100)
_keys: Final = count()


@click.command()
@click.option(
    "--seconds",
    type=click.FloatRange(min=0.1),
    default=30.0,
    show_default=True,
    help="How long both clusters are measured together.",
)
@click.option(
    "--callers",
    type=click.IntRange(min=1),
    default=64,
    show_default=True,
    help="How many calls are made at once.",
)
def metrics(seconds: float, callers: int) -> None:
    """Compare the members' CPU time per `set` with and without `serve --metrics`."""
    calls, plain, scraped, took = run_measurement(partial(_compare, seconds, callers))
    for what, used in ("without --metrics", plain), ("with --metrics", scraped):
        click.echo(f"{what}: {used / calls * 1e6:.1f} µs per set, {used / took:.2f} cores")
    if plain:  # a system without /proc reports no CPU time
        click.echo(f"difference: {scraped / plain - 1:+.1%}, scraped every {SCRAPE_INTERVAL:g} s")


async def _compare(seconds: float, callers: int) -> tuple[int, float, float, float]:
    """Return the calls, the members' CPU seconds without and with the option, and the duration."""
    async with (
        measured_acceptors(3) as plain,
        measured_acceptors(3, "--metrics", "127.0.0.1:0") as scraped,
        open_kv([each.address for each in plain], timeout=60) as plain_kv,
        open_kv([each.address for each in scraped], timeout=60) as scraped_kv,
        trio.open_nursery() as nursery,
    ):
        for acceptor in scraped:
            nursery.start_soon(_scrape, acceptor)
        calls, plain_before, scraped_before = 0, _used(plain), _used(scraped)
        end = trio.current_time() + seconds
        while (began := trio.current_time()) < end:
            batches = 0
            while trio.current_time() < began + TURN or not batches:
                await _write(plain_kv, callers)
                batches += 1
            for _ in range(batches):
                await _write(scraped_kv, callers)
            calls += batches * callers
        took = seconds + trio.current_time() - end  # the last turn ends late
        result = calls, _used(plain) - plain_before, _used(scraped) - scraped_before, took
        nursery.cancel_scope.cancel()
    return result


def _used(acceptors: Sequence[Acceptor]) -> float:
    return sum(cpu_time(each.process.pid) for each in acceptors)


async def _write(kv: KV, callers: int) -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(callers):
            nursery.start_soon(kv.set, f"key/{next(_keys):09}", 0, _VALUE)


async def _scrape(acceptor: Acceptor) -> NoReturn:
    (line,) = (each for each in acceptor.said if each.startswith("metrics at "))
    _, _, port = line.removesuffix("/metrics").rpartition(":")
    while True:
        async with await trio.open_tcp_stream("127.0.0.1", int(port)) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.0\r\n\r\n")
            response = b"".join([data async for data in stream])
        if b"paxoskv_requests_total" not in response:
            raise RuntimeError(f"a scrape has failed: {response[:200]!r}")
        await trio.sleep(SCRAPE_INTERVAL)
