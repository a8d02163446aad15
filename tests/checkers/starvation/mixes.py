"""Draws the writers of one key: what each does, where it is, and how it makes its calls."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random

from paxoskv.limits import MAX_TURN_SLICE, TURN_TIME
from tests.checkers import geography
from tests.checkers.geography import Geography

APPENDS = "update", "put", "add"
"""The kinds that pick their version in their turn."""

READS_FIRST = "get-set", "sleeper", "poller"
"""Compare-and-set loops: without a pause, with one after a loss, and with one after a win."""

KINDS = *APPENDS, "latest", *READS_FIRST
"""``latest`` is a compare-and-set loop that continues from the error, and never reads."""

BYSTANDERS = "blind-sleeper", "reading-sleeper", "worker", "one-shot"
"""Programs that need not win, but must not hold the others up. The sleepers pause after every
attempt; the second reads the key first, and again after a loss. A worker takes ``LONG_WORK`` from
its ``get`` to its ``set``. The last kind opens a client for each ``put``, and closes it at once."""

LONG_WORK = 0.3

SHORT_TIMEOUTS = 4, 6
"""The range of short timeouts, in the longest round trips of their mix."""

CALLS = "direct", "tasks", "attempts", "scoped"
"""In the writer's own task; each call in a new task; each attempt; each call in a cancel scope."""

NEAR, FARTHEST = 0.0003, 0.075

SLOW_FSYNCS = 0.001, 0.03
"""The range of the seconds that an fsync takes on a network disk, on average."""

_LOCAL_ROUND_TRIP = 0.001
"""What the simulation's own network and disks add to the distances."""

SLOWER_WITH_A_MEMBER_DOWN = 4
"""Writes then take both phases, reads may have to finish them, and nobody can stand by."""


@dataclass(frozen=True)
class Writer:
    """One program, with a client of its own. All times are in seconds.

    Attributes:
        distances: to each member, one way.
        work: between the ``get`` and the ``set``, at most.
        sleep: after a loss, on average.
        period: after a win, on average.
        calls: one of ``CALLS``.
        reads: how often it reads the key for each ``set``, if it reads first.
        timeout: of each call, in round trips; None: so long that no call may time out.
    """

    kind: str
    distances: tuple[float, ...]
    work: float = 0.0
    sleep: float = 0.0
    period: float = 0.0
    calls: str = "direct"
    reads: int = 1
    timeout: float | None = None

    @property
    def can_win(self) -> bool:
        """Whether the manual promises that it wins on a busy key.

        If its ``get`` cannot take the turn, it depends on the turn that its lost ``set`` has kept.
        That lasts for ``TURN_TIME``, or for one read. The factor allows for random variation.
        """
        if self.kind in BYSTANDERS:
            return False
        if self.kind not in READS_FIRST or (self.reads == 1 and self.calls != "attempts"):
            return True
        pause = self.sleep + self.reads * 2 * max(self.distances) + self.work
        return 1.1 * pause < TURN_TIME or (self.reads == 1 and not self.sleep + self.work)

    def __str__(self) -> str:
        where = "/".join(dict.fromkeys(f"{1000 * each:.1f}" for each in self.distances))
        times = {"work": self.work, "sleep": self.sleep, "period": self.period}
        extras = [f"{name} {1000 * seconds:.0f} ms" for name, seconds in times.items() if seconds]
        extras += [f"{self.reads} reads"] if self.reads > 1 else []
        extras += [f"a timeout of {self.timeout:.1f} round trips"] if self.timeout else []
        return ", ".join([f"{self.kind} at {where} ms", *extras, self.calls])


@dataclass(frozen=True)
class Mix:
    """The writers of one key.

    Attributes:
        spread: by which fraction each distance varies from message to message.
        down: the number of the member that is down, or None.
        regions: where the members stand; None: three stand side by side.
        fsyncs: the average seconds of an fsync, by the number of each member that has a slow disk.
    """

    writers: tuple[Writer, ...]
    spread: float = 0.02
    down: int | None = None
    regions: Geography | None = None
    fsyncs: Mapping[int, float] = field(default_factory=dict)

    @property
    def members(self) -> int:
        """How many members the cluster has."""
        return len(self.writers[0].distances)

    @property
    def round_trip(self) -> float:
        """The longest time that a member takes to answer a writer's Accept, in seconds."""
        farthest = max(max(each.distances) for each in self.writers)
        return 2 * farthest + max(self.fsyncs.values(), default=0.0) + _LOCAL_ROUND_TRIP

    @property
    def lap(self) -> float:
        """The seconds that it takes to serve each writer once. A near one may use a whole slice.

        The work of a bystander does not count, because nobody should wait for it.
        """
        fsync = max(self.fsyncs.values(), default=0.0)  # a part of the round trip of each write
        lap = sum(
            max(
                2 * each.reads * max(each.distances) + fsync + each.can_win * each.work,
                MAX_TURN_SLICE,
            )
            for each in self.writers
        )
        return lap if self.down is None else SLOWER_WITH_A_MEMBER_DOWN * lap


def draw(seed: int) -> Mix:
    """Return the mix of a seed. Every third is spread over regions; every fourth has slow disks.

    Every fifth has short timeouts, and two of seven have bystanders.
    """
    rng = Random(f"{seed} mix")
    kinds = rng.sample(KINDS, rng.randint(2, 5))  # few kinds, so that some mixes have no busy one
    is_calm = rng.random() < 0.3
    writers = [_writer(rng, kinds, is_calm=is_calm) for _ in range(rng.randint(2, 12))]
    if rng.random() < 0.25:  # it counts its distant member as slow, which may be the coordinator
        distances = [NEAR, rng.choice([NEAR, _distance(rng)]), _between(rng, 0.003, FARTHEST)]
        rng.shuffle(distances)
        writers[0] = replace(writers[0], distances=tuple(distances))
    regions = geography.draw(rng, rng.choice([3, 3, 5])) if seed % 3 == 2 else None
    if regions is not None:
        places = [regions.distances(regions.place_client(rng)) for _ in writers]
        writers = [replace(each, distances=at) for each, at in zip(writers, places, strict=True)]
    down = rng.randrange(len(writers[0].distances)) if rng.random() < 0.2 else None
    spread = rng.choice([0.02, 0.1, 0.3])
    mix = Mix(tuple(_varied(rng, each) for each in writers), spread, down, regions)
    if seed % 4 == 1:
        mix = _with_slow_disks(rng, mix)
    if seed % 5 == 3:
        hasty = [replace(each, timeout=rng.uniform(*SHORT_TIMEOUTS)) for each in mix.writers]
        # No place is kept for a sleeper, so its timeout must cover the queue.
        writers = [replace(each, timeout=None) if each.sleep else each for each in hasty]
        mix = replace(mix, writers=tuple(writers))
    if seed % 7 in (3, 6):
        places = [rng.choice(mix.writers).distances for _ in range(rng.randint(1, 4))]
        others = [bystander(rng.choice(BYSTANDERS), each, mix.round_trip) for each in places]
        mix = replace(mix, writers=(*mix.writers, *others))
    return mix


def bystander(kind: str, distances: tuple[float, ...], round_trip: float = 0.0) -> Writer:
    """Return one of the ``BYSTANDERS``.

    A client's first write knows of no queue, so it spoils the write of a distant holder. One-shot
    clients therefore come only once in several of the longest round trips.
    """
    if kind == "worker":
        return Writer(kind, distances, work=LONG_WORK)
    pause = 0.1 + 5 * round_trip if kind == "one-shot" else 0.5
    work = 0.03 if kind == "reading-sleeper" else 0.0
    return Writer(kind, distances, work=work, sleep=pause, period=pause)


def _with_slow_disks(rng: Random, mix: Mix) -> Mix:
    """Give all members equally slow disks, or just one of those that are up."""
    up = [member for member in range(mix.members) if member != mix.down]
    slow = rng.choice([up, [rng.choice(up)]])
    return replace(mix, fsyncs=dict.fromkeys(slow, _between(rng, *SLOW_FSYNCS)))


def _writer(rng: Random, kinds: list[str], *, is_calm: bool) -> Writer:
    kind, distance = rng.choice(kinds), _distance(rng)
    if is_calm and distance < 0.01:  # near pollers rarely lose, so they may not notice the queue
        kind = "poller"
    return Writer(
        kind,
        (distance, distance, distance),
        work=rng.uniform(0.001, 0.02) if kind in READS_FIRST and rng.random() < 0.5 else 0.0,
        sleep=_between(rng, 0.01, 0.2) if kind == "sleeper" else 0.0,
        period=_between(rng, 0.1, 1) if kind == "poller" else 0.0,
        calls=rng.choice(["direct", "direct", "tasks", "scoped"]),
    )


def _varied(rng: Random, writer: Writer) -> Writer:
    """Perhaps give a writer a task for each attempt, or several reads, if it can win that way."""
    varied = [
        replace(writer, calls=calls, reads=reads)
        for calls in (writer.calls, "attempts")
        for reads in ((1, 2, 3) if writer.kind in READS_FIRST else (1,))
    ]
    return rng.choice([each for each in varied if each.can_win])


def _distance(rng: Random) -> float:
    return rng.choice([NEAR, _between(rng, NEAR, FARTHEST), _between(rng, 0.02, FARTHEST)])


def _between(rng: Random, low: float, high: float) -> float:
    """Draw a number whose logarithm is uniform."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))
