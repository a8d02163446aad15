"""The ways in which one member can be neither healthy nor plainly dead."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from random import Random

import trio

from tests.checkers.simulation.contention import World
from tests.checkers.simulation.network import Pipe

SIZES = {
    "dead": (0,),  # its process ends, and its peers are told
    "frozen": (0,),  # it falls silent
    "slow": (5, 20, 100, 500, 2000),  # each round trip takes so many ms longer
    "jitter": (10,),  # the same, on average
    "disk": (5, 20, 100, 30_000),  # each fsync takes so many ms longer
    "hiccup": (100,),  # one fsync in twenty does
    "pause": (200,),  # it stands still for so many ms of each second
    "throttle": (50,),  # the same in each 100 ms, as under a CPU quota
    "flap": (300,),  # it is down for so many ms, and then up for as long
    "loss": (2,),  # so many per cent of its packets are sent again
    "thin": (20,),  # its link carries so many kB a second each way
    "some": (2, 99),  # of so many clients, the first cannot reach it
    "cut": (0,),  # the other members cannot reach it
}

RETRANSMISSION = 0.2
"""The seconds after which TCP sends a lost packet again."""

HEADER_BYTES = 60


@dataclass(frozen=True)
class Sickness:
    """One of ``SIZES``, with its member.

    Attributes:
        onset: how many seconds after the start of the programs it begins; below 0: before that.
    """

    kind: str
    size: int
    member: int
    onset: float

    @property
    def cycle(self) -> float:
        """The seconds in which the member fails, recovers, and fails again; or 0."""
        return {"pause": 1.1, "throttle": 0.2, "flap": 3 * self.size / 1000}.get(self.kind, 0.0)

    def __str__(self) -> str:
        return f"member {self.member} has {self.kind}:{self.size} from {self.onset:.2f} s on"


async def sicken(sickness: Sickness, world: World, clients: list[str], begin: float) -> None:
    """Let a sickness begin at its onset after ``begin``. It lasts for the rest of the run."""
    await trio.sleep_until(began := begin + sickness.onset)
    network, machine = world.network, world.machine(sickness.member)
    kind, size, seconds = sickness.kind, sickness.size, sickness.size / 1000
    rng, busy_until = Random(world.rng.random()), Counter()

    def delay(pipe: Pipe, length: int) -> float:
        now = world.clock.now
        match kind if machine.name in pipe.path else None:
            case "slow":
                return seconds / 2
            case "jitter":
                return rng.expovariate(2 / seconds)
            case "pause" | "throttle":
                return max(seconds - (now - began) % (1 if kind == "pause" else 0.1), 0)
            case "loss":
                return RETRANSMISSION * (rng.random() < size / 100)
            case "thin":
                way = pipe.path.index(machine.name)
                busy_until[way] = max(busy_until[way], now) + (length + HEADER_BYTES) / 1000 / size
                return busy_until[way] - now
        return 0.0

    network.extra_delay = delay
    members = [f"a{each}" for each in range(len(world.addresses)) if each != sickness.member]
    cut_off = {"frozen": members + clients, "some": clients[:: size or 1], "cut": members}
    for host in cut_off.get(kind, ()):
        network.block(host, machine.name)
        network.block(machine.name, host)
    if kind in ("disk", "hiccup"):
        machine.disk.extra_delay = lambda: seconds * (kind == "disk" or rng.random() < 0.05)
    if kind == "dead":
        world.crash(sickness.member)
    while kind == "flap":
        world.crash(sickness.member)
        await trio.sleep(seconds)
        await machine.start(world.nursery)
        await trio.sleep(seconds)
