"""Mixes that have each defeated some rule for write turns."""

from __future__ import annotations

from dataclasses import replace

from tests.checkers.geography import Geography

from .draws import bystander
from .mixes import NEAR, SHORT_TIMEOUTS, Mix, Writer
from .sicknesses import Sickness

HERE, FAR = (NEAR,) * 3, (0.075,) * 3

MIXES = {
    "a near poller": Mix((Writer("update", FAR), Writer("poller", HERE, period=0.1))),
    "a sleeper": Mix((Writer("sleeper", FAR, sleep=0.2), *[Writer("put", (0.02,) * 3)] * 2)),
}
LOOPS = {
    "a task for each attempt": Writer("get-set", (0.015,) * 3, calls="attempts"),
    "two reads": Writer("get-set", (0.01,) * 3, reads=2),
    "three reads, each in a task": Writer("get-set", (0.007,) * 3, calls="tasks", reads=3),
}
for name, loop in LOOPS.items():
    MIXES[name] = Mix((loop, Writer("update", (0.003,) * 3), Writer("put", (0.01,) * 3)))
MIXES["a task for each attempt, and slow reads"] = Mix(
    (Writer("get-set", (0.024, 0.056, NEAR), calls="attempts"), Writer("put", HERE))
)
# It gets the turn while a distant write is undecided, so its read lasts longer than a plain turn.
MIXES["a task for each attempt, behind distant writers"] = Mix(
    (
        Writer("get-set", (0.0555, 0.004, 0.0005), calls="attempts"),
        Writer("get-set", (0.016, 0.045, 0.0455), calls="attempts"),
        Writer("get-set", (0.0005, 0.057, 0.0555), work=0.003),
        Writer("sleeper", (0.0005, 0.057, 0.0555), sleep=0.086),
    )
)
for far in range(3):  # one of them is the coordinator, and one writer queues at another
    quick = Writer("update", tuple(0.006 if each == far else NEAR for each in range(3)))
    slow = Writer("get-set", tuple(0.04 if each == far else 0.004 for each in range(3)))
    MIXES[f"a quick writer is far from member {far}"] = Mix((Writer("put", (0.01,) * 3), quick))
    MIXES[f"a slow writer is far from member {far}"] = Mix((Writer("put", (0.002,) * 3), slow))
# The poller and the quick writer skip member 2. With a third of the seeds, the hash selects it.
MIXES["a poller between two queues"] = Mix(
    (
        Writer("poller", (0.0005, 0.008, 0.0565), period=0.5),
        Writer("put", (0.008, 0.0005, 0.05)),
        *[Writer("put", (0.0565, 0.05, 0.0005))] * 2,
    ),
    spread=0.1,
)
for timeout in SHORT_TIMEOUTS:
    for kind in "update", "get-set", "latest":
        hasty = Writer(kind, FAR, timeout=timeout)
        MIXES[f"eight times {kind}, with {timeout} round trips"] = Mix((hasty,) * 8, spread=0.05)
for kind, count in ("blind-sleeper", 3), ("reading-sleeper", 3), ("worker", 10), ("one-shot", 3):
    busy = Writer("put", (0.002,) * 3, period=0.02)
    MIXES[f"puts beside each {kind}"] = Mix((busy, busy, *[bystander(kind, (0.002,) * 3)] * count))

WORLD = Geography(((0.001, 0.076, 0.168), (0.076, 0.001, 0.244), (0.168, 0.244, 0.001)), (0, 1, 2))
WASHINGTON, LONDON, TOKYO = WORLD.members
RACKS = NEAR, 2 * NEAR, 3 * NEAR


def worldwide(kind: str, count: int, **options: float) -> tuple[Writer, ...]:
    """Return so many programs, beside each member of ``WORLD`` in turn."""
    return tuple(Writer(kind, WORLD.distances(each % 3), **options) for each in range(count))


MIXES["a distant holder, and one trier"] = Mix(
    (Writer("holder", tuple(0.075 + each for each in RACKS)), Writer("trier", RACKS, wait=0.1)),
    spread=0.0,
    lease="lock",
)
MIXES["a member falls silent beside eight triers"] = Mix(
    (Writer("holder", (0.03,) * 3), *[Writer("trier", (0.03,) * 3, wait=1)] * 8),
    coordinators=(1, 2, 0),
    sickness=Sickness("frozen", 0, member=0, onset=1.1),
    start_together=True,
    lease="lock",
)
MIXES["24 waiters on three continents"] = Mix(
    worldwide("waiter", 24, work=0.1), regions=WORLD, start_together=True, lease="lock"
)
MIXES["nine new writers on three continents"] = Mix(
    worldwide("update", 9),
    regions=WORLD,
    coordinators=(LONDON, WASHINGTON, TOKYO),
    start_together=True,
    has_advised_timeout=True,
)
MIXES["a writer cannot reach the coordinator"] = Mix(
    (Writer("update", (0.002,) * 3), *[Writer("update", (0.001,) * 3)] * 3),
    coordinators=(0, 1, 2),
    sickness=Sickness("some", 99, member=0, onset=0.3),
)
MIXES["a writer cannot reach the coordinator, and the next member is distant"] = replace(
    MIXES["a writer cannot reach the coordinator"],
    writers=(Writer("update", (0.001, 0.018, 0.001)),) * 3,
)
MIXES["reads hide a slow disk"] = Mix(
    (Writer("get-set", HERE),) * 8,
    coordinators=(0, 1, 2),
    sickness=Sickness("disk", 20, member=0, onset=0.1),
)
MIXES["occasional writers behind 16 near ones"] = Mix(
    (*[Writer("put", (0.0017,) * 3)] * 16, *[Writer("put", (0.0017,) * 3, period=0.1)] * 2),
    has_advised_timeout=True,
)

# The manual's failure model quotes these.
MIXES["a healthy coordinator"] = Mix((Writer("update", (0.001,) * 3),) * 8, coordinators=(0, 1, 2))
for name, kind, size in [
    ("dead", "dead", 0),
    ("slightly slow", "slow", 5),
    ("very slow", "slow", 100),
    ("partly reachable", "some", 99),
]:
    sickness = Sickness(kind, size, member=0, onset=0.1)
    MIXES[f"a {name} coordinator"] = replace(MIXES["a healthy coordinator"], sickness=sickness)
