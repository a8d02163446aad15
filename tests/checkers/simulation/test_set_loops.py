"""Loops around ``set`` get a fair share of a contended key, at a rate close to ``update``'s."""

from __future__ import annotations

from functools import cache, partial

import pytest

from tests.tiers import sample

from .contention import run
from .set_loops import Duel, duel

pytestmark = pytest.mark.heavy

FAR = 0.02
SHARES = {"latest": 0.8, "entry": 0.8, "get": 0.3}

DISTANT_RATES = {"latest": 7, "entry": 2, "get": 5}
"""The fewest wins in a second of a distant loop. One that continues from ``error.entry`` must first
lose each version that the nearby clients have written."""


@cache
def among_equals(loop: str, *, exclusive: bool = True) -> Duel:
    """Let 12 clients compete: more versions are written during a wait than the members keep."""
    loops, distances = [loop] * 12, [FAR] * 12
    return run(0, partial(duel, loops=loops, distances=distances, seconds=6, exclusive=exclusive))


@pytest.mark.parametrize("exclusive", sample([True, False], [True]))
@pytest.mark.parametrize("loop", sample(SHARES, ["get"], rest="release"))
def test_loops_take_turns_and_lose_only_with_version_taken(loop: str, exclusive: bool) -> None:
    result = among_equals(loop, exclusive=exclusive)
    assert sum(result.wins) >= SHARES[loop] * sum(among_equals("update").wins)
    assert result.fairness >= 0.9
    assert result.rounds < (5 if loop == "get" else 2) * sum(result.wins)
    assert not result.errors


@pytest.mark.parametrize("loop", sample(SHARES, ["get"], rest="release"))
def test_a_distant_loop_wins_beside_nearby_updates(loop: str) -> None:
    loops, distances = [loop, "update", "update"], [FAR, 0.001, 0.001]
    seconds = 10 if loop == "entry" else 2  # it wins too rarely for a short sample
    result = run(0, partial(duel, loops=loops, distances=distances, seconds=seconds))
    assert result.wins[0] >= DISTANT_RATES[loop] * seconds
