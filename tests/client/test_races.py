"""Clients that write one key at the same time, and the planted bugs that these races must show.

By default, clients take turns on a contended key, and then they hardly race. So each race also runs
with ``courtesy=False``, and asserts that the situation that it is about has occurred.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from paxoskv import KV, Compacted, Unavailable, open_kv
from paxoskv._base.tasks import leaves
from paxoskv.client import _append
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.paxos.operation import VALUE, VERSION, Known
from tests.paxos.breaks import BREAKS
from tests.support.breaks import applied, replacement
from tests.support.network import ROUND_TRIP, Member, network

from .together import together

pytestmark = pytest.mark.heavy

CLIENTS = 4
STEPS = 100
RACES = 15

OPTIONS = {
    "turns": {},
    "fast path": {"courtesy": False},
    "two phases": {"courtesy": False, "fast": False},
}


@asynccontextmanager
async def racer(members: list[Member], rng: Random, **options: bool) -> AsyncIterator[KV]:
    """Yield a client with distances of its own, so that members hear rivals in different orders."""
    async with open_kv([each.address for each in members], timeout=60, **options) as kv:
        for member in members:
            member.set_distance(kv, rng.uniform(0, 2) * ROUND_TRIP)
        yield kv


async def race_beside_gaps(**options: bool) -> Counter[str]:
    """Mix puts with sets that skip versions, and check each result against all earlier ones.

    Returns:
        How many puts were ``made``, how many have ``succeeded``, and how many of those began
        ``beside a gap``: the version after the last one that their client knew was unused, but a
        later one was chosen. That is where a wrong put would write.
    """
    returned: dict[int, object] = {}  # the versions that calls have returned, with their values
    puts: Counter[str] = Counter()

    async def write(seed: int) -> None:
        rng, known = Random(seed), -1
        async with racer(members, rng, **options) as kv:
            for step in range(STEPS):
                await trio.sleep(rng.uniform(0, 8) * ROUND_TRIP)
                before, val = max(returned, default=-1), [seed, step]
                match rng.choice(["put", "put", "update", "latest", "set", "gap", "gap"]):
                    case "put" | "update" as kind:
                        puts["made"] += 1
                        argument = val if kind == "put" else lambda _, val=val: val
                        try:
                            entry = await getattr(kv, kind)("foo", argument)
                        except Unavailable as error:  # R7 allows an unknown outcome
                            if "later versions came about" not in str(error):
                                raise
                            continue
                        assert entry.ver > before, "a put is below what was chosen before"
                        assert entry.val == val
                        puts["succeeded"] += 1
                        puts["beside a gap"] += known < before and known + 1 not in returned
                    case "latest":
                        entry = await kv.latest("foo")
                        assert (entry.ver if entry else -1) >= before, "a read is outdated"
                    case kind:
                        ver = before + (rng.randrange(2, 6) if kind == "gap" else 1)
                        try:
                            entry = await kv.propose("foo", ver, val)
                        except Compacted as dropped:  # the others were far faster
                            entry = dropped.latest
                            assert entry.ver >= ver + DEFAULT_KEEP
                if entry:
                    known = max(known, entry.ver)
                    first = returned.setdefault(entry.ver, entry.val)
                    assert first == entry.val, "a version has two values"

    async with network() as members:
        await together(*[partial(write, seed) for seed in range(CLIENTS)])
    return puts


async def race_with_equal_values(**options: bool) -> int:
    """Let all clients put the same value at once, and check that each put has a version of its own.

    They read the key before each race, so all of them try the same version first.

    Returns:
        How many more ballots there were than puts.
    """
    async with network(keep=CLIENTS * RACES) as members, AsyncExitStack() as stack:
        racers = [racer(members, Random(seed), **options) for seed in range(CLIENTS)]
        clients = [await stack.enter_async_context(each) for each in racers]
        for first in range(0, CLIENTS * RACES, CLIENTS):
            await together(*[partial(kv.get, "foo") for kv in clients])
            entries = await together(*[partial(kv.put, "foo", "same") for kv in clients])
            versions = sorted(entry.ver for entry in entries)
            assert versions == [*range(first, first + CLIENTS)], "a put is not written exactly once"
        return sum(kv.attempts for kv in clients) - CLIENTS * RACES


@pytest.mark.parametrize("way", OPTIONS)
async def test_r7_a_put_is_above_all_that_was_chosen_before_beside_sets_with_gaps(
    autojump_clock, way
):
    puts = await race_beside_gaps(**OPTIONS[way])
    assert puts["succeeded"] > puts["made"] / 2
    assert puts["beside a gap"] >= (1 if way == "turns" else CLIENTS)


@pytest.mark.parametrize("way", OPTIONS)
async def test_r7_clients_that_put_equal_values_get_versions_of_their_own(autojump_clock, way):
    lost_ballots = await race_with_equal_values(**OPTIONS[way])
    assert lost_ballots >= (1 if way == "turns" else RACES)


def _equal_values(one: Known, other: Known) -> bool:
    return (one[VERSION], one[VALUE]) == (other[VERSION], other[VALUE])


BUGS = BREAKS | {"r7 an equal value wins": replacement(_append, "same_proposal", _equal_values)}

BELOW, NOT_ONCE = "a put is below", "a put is not written exactly once"

CAUGHT = [
    (race_beside_gaps, "fast path", "r7 an append gets a vote below the top", BELOW),
    (race_beside_gaps, "fast path", "r7 a put ignores the tops", BELOW),
    (race_beside_gaps, "two phases", "r7 a put ignores the tops", BELOW),
    (race_beside_gaps, "two phases", "r4 nothing obliges", "a version has two values"),
    (race_with_equal_values, "fast path", "r7 an equal value wins", NOT_ONCE),
    (race_with_equal_values, "two phases", "r7 an equal value wins", NOT_ONCE),
]


@pytest.mark.parametrize(("race", "way", "bug", "violation"), CAUGHT)
async def test_a_race_shows_a_planted_bug(autojump_clock, race, way, bug, violation):
    """If this fails, a change of the client has made the race too tame to check its rule."""
    with applied(BUGS[bug]), pytest.raises((AssertionError, ExceptionGroup)) as raised:
        await race(**OPTIONS[way])
    assert any(str(each).startswith(violation) for each in leaves(raised.value)), raised.value
