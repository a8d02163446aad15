"""The geographies cover the distances and the placements that users have."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from .geography import LOCAL, LONGEST, draw


@pytest.mark.parametrize(
    ("members", "placements"), [(1, {(1,)}), (3, {(1, 1, 1), (1, 2)}), (5, {(1,) * 5, (1, 2, 2)})]
)
def test_geographies_vary_within_their_limits(members: int, placements: set[tuple]) -> None:
    drawn = [draw(Random(seed), members) for seed in range(100)]
    assert {tuple(sorted(Counter(each.members).values())) for each in drawn} == placements
    assert min(each.longest for each in drawn) < 0.03
    assert 0.23 < max(each.longest for each in drawn) <= LONGEST
    for each in drawn:
        assert each.round_trips == tuple(zip(*each.round_trips, strict=True))
        assert all(min(row) == row[region] == LOCAL for region, row in enumerate(each.round_trips))


def test_clients_stand_beside_each_member_and_in_a_region_without_one() -> None:
    rng = Random(0)
    geography = draw(rng, 3)
    assert {geography.place_client(rng) for _ in range(100)} > {*geography.members}
