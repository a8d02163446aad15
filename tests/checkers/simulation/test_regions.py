"""A geography holds for every connection of a run."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest
import trio

from bench.harness.simulated import Clock
from paxoskv._base.identity import Address
from tests.checkers.conftest import Search
from tests.support.breaks import applied, replacement

from . import run
from .network import Network, Pipe, Weather
from .regions import THIN, Regions
from .run import simulate
from .trace import Trace

WORKS = "calls+races", "volumes"


def checked_paths(seed: int, work: str) -> set[str]:
    """Check the delays of a run, and return between which kinds of hosts it has sent something."""

    def steady(*args: float, **options: float) -> Weather:
        return replace(Weather(*args, **options), spikes=0.0, crumbs=0.0)

    def timed(pipe: Pipe, data: bytes) -> None:
        network, is_idle = pipe._network, not pipe._under_way
        send(pipe, data)
        if is_idle and pipe._under_way and len({*pipe.path}) == 2:
            regions = network.regions
            distance = regions.geography.distance(*map(regions.region, pipe.path))
            error = pipe._last - network.clock.now - distance
            is_right = abs(error) < regions.spread * distance + 0.001
            (right if is_right else wrong).append("".join(host[:1] for host in pipe.path))

    right, wrong, send = [], [], Pipe.send
    with applied(replacement(Pipe, "send", timed), replacement(run, "Weather", steady)):
        assert not simulate(seed, 1.5, [], work, brief=True, geography=True).violations
    assert not wrong
    return {*right}


@pytest.mark.parametrize("work", WORKS)
def test_hosts_are_as_far_apart_as_their_regions(work: str) -> None:
    assert checked_paths(0, work)


@pytest.mark.parametrize("work", WORKS)
def test_members_are_that_far_from_each_other_too(work: str, search: Search) -> None:
    search(20, lambda seed: checked_paths(seed, work) > {"aa"})


@pytest.mark.parametrize("is_thin", [False, True])
def test_a_thin_link_carries_ten_megabits_a_second(is_thin: bool) -> None:
    clock, regions, size = Clock(), Regions("0", 3), 200_000
    regions.thin, regions.spread = [{regions.region("a1"), regions.region("a2")}] * is_thin, 0.0

    async def transfer() -> float:
        network = Network(clock, Random(0), Weather(0.02, 0.1, 0, 0, 0), Trace(clock))
        network.place(regions)
        listener = network.listen(Address("a1", 1))
        sender, receiver = await network.connect("a2", listener.address), await listener.accept()
        began, received = trio.current_time(), 0
        await sender.send_all(bytes(size))
        while received < size:
            received += len(await receiver.receive())
        return trio.current_time() - began

    expected = regions.distance("a1", "a2") + is_thin * size / THIN
    assert trio.run(transfer, clock=clock) == pytest.approx(expected, abs=0.001)
