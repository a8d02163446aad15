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
    assert run(0, partial(duel, loops=loops, distances=distances, seconds=2)).wins[0] >= 6
