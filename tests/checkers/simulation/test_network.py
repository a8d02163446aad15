"""The simulated network ends connections as TCP does."""

from __future__ import annotations

from random import Random

import pytest
import trio

from bench.harness.simulated import Clock
from paxoskv._base.identity import Address

from .network import Network, Weather
from .trace import Trace


@pytest.mark.parametrize(("power", "expected"), [(False, [b"last words", b""]), (True, [])])
def test_a_crash_sends_fin_unless_the_power_fails(power: bool, expected: list[bytes]) -> None:
    clock, received = Clock(), []

    async def crash() -> None:
        network = Network(clock, Random(0), Weather(0.01, 0, 0, 0, 0), Trace(clock))
        listener = network.listen(Address("member", 1))
        client = await network.connect("client", listener.address)
        member = await listener.accept()
        await member.send_all(b"last words")
        network.kill("member", power)
        member.close()  # as the cancelled tasks of a crashed process do
        with trio.move_on_after(60):
            received.append(await client.receive())
            received.append(await client.receive())

    trio.run(crash, clock=clock)
    assert received == expected
