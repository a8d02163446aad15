"""A geography holds for every connection of a run."""

from __future__ import annotations

from random import Random

import pytest
import trio

from bench.harness.simulated import Clock
from paxoskv._base.identity import Address

from .network import Network, Pipe, Weather
from .regions import THIN, Regions
from .run import simulate
from .trace import Trace


@pytest.mark.parametrize("work", ["calls+races", "volumes"])
def test_members_and_clients_are_as_far_apart_as_their_regions(
    work: str, monkeypatch: pytest.MonkeyPatch
) -> None:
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
    monkeypatch.setattr(Pipe, "send", timed)
    assert not simulate(1, 1.5, [], work, brief=True, geography=True).violations
    assert "aa" in right
    assert len({*right}) > 1
    assert len(wrong) < len(right) / 5  # the weather has spikes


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
