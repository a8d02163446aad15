"""Draws the programs of one key, their cluster, and what ails it."""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

from tests.checkers import geography

from .mixes import (
    BYSTANDERS,
    FARTHEST,
    KINDS,
    LEASES,
    LONG_WORK,
    NEAR,
    READS_FIRST,
    SHORT_TIMEOUTS,
    SLOW_FSYNCS,
    Mix,
    Writer,
)
from .sicknesses import SIZES, Sickness


def draw(seed: int) -> Mix:
    """Return the mix of a seed.

    In a third of the mixes, the programs use leases. Unless a member is down, one falls sick in
    half of them.
    """
    rng, mix = Random(f"{seed} circumstances"), _writers(seed)
    if mix.regions is None:
        mix = _at_unequal_delays(rng, mix, members=rng.choice([3, 3, 3, 5]))
    if rng.random() < 1 / 3:
        mix = _with_leases(rng, mix)
    coordinators = tuple(rng.sample(range(mix.members), mix.members))
    mix = replace(mix, coordinators=coordinators, start_together=rng.random() < 0.4)
    if mix.down is None and rng.random() < 0.5:
        kind = rng.choice([*SIZES, "slow", "disk", "some", "some"])  # these have several sizes
        member = rng.choice([coordinators[0], rng.choice(coordinators)])
        onset = rng.uniform(-0.1, 1) * (mix.ttl if mix.lease else 5 * mix.lap)
        return replace(mix, sickness=Sickness(kind, rng.choice(SIZES[kind]), member, onset))
    return replace(mix, has_advised_timeout=mix.down is None and not mix.lease)


def _at_unequal_delays(rng: Random, mix: Mix, members: int) -> Mix:
    """Put members that stand side by side into different racks or zones."""
    most = rng.choice([0, 0.0005, 0.002])
    delays = [rng.uniform(0, most) for _ in range(members)]
    writers = [
        replace(each, distances=tuple(each.distances[n % 3] + delays[n] for n in range(members)))
        for each in mix.writers
    ]
    plain = {"reads": 1, "calls": "direct"}  # for one that is now too slow for its kept turn
    return replace(mix, writers=tuple(w if w.can_win else replace(w, **plain) for w in writers))


def _with_leases(rng: Random, mix: Mix) -> Mix:
    """Put holders, waiters and triers where the writers were."""
    lease = rng.choice([*LEASES, "lock"])
    holders = rng.choice(
        {"lock": [0, 1, 1, 1], "semaphore": [0, 1, 2, 3], "keep": [1, 4, 8]}[lease]
    )
    waiters = rng.choice([0, 2, 6] if holders else [6, 24])
    triers = rng.choice([0, 1, 3, 8])
    places = [each.distances for each in mix.writers]
    wait, work = rng.choice([0, 0.1, 1]), _between(rng, 0.005, 0.1)
    # Near triers that never pause would take minutes to simulate.
    period = rng.choice([0.05, 0.5]) * triers if lease == "keep" or wait < 1 else 0.0
    programs = [
        *[Writer("holder", ())] * holders,
        *[Writer("waiter", (), work=work)] * waiters,
        *[Writer("trier", (), work=work, period=period, wait=wait)] * triers,
    ]
    placed = [replace(each, distances=rng.choice(places)) for each in programs]
    return replace(mix, lease=lease, writers=tuple(placed))


def _writers(seed: int) -> Mix:
    """Draw a mix of writers. Every third is spread over regions; every fourth has slow disks.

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
