"""Draws regions, the round trips between them, and where members and clients stand.

Regions are numbered from 0, and all times are in seconds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import combinations
from random import Random

LOCAL, LONGEST = 0.001, 0.25
"""The round trip within a region, and the longest one between two."""

SPANS = (0.02, 0.07), (0.07, 0.16), (0.16, LONGEST)
"""The range of a geography's longest round trip: in a continent, across an ocean, or worldwide."""

MAX_DETOUR = 1.3
"""Cables are not straight, so the way through a third region may be the shorter one."""


@dataclass(frozen=True)
class Geography:
    """Regions, and the first members in them.

    Attributes:
        round_trips: from each region to each region; the same in both directions.
        members: the region of each member. The last region has none.
    """

    round_trips: tuple[tuple[float, ...], ...]
    members: tuple[int, ...]

    @property
    def longest(self) -> float:
        """The longest round trip."""
        return max(map(max, self.round_trips))

    def distance(self, here: int, there: int) -> float:
        """Return how long the way between two regions takes, in one direction."""
        return self.round_trips[here][there] / 2

    def distances(self, region: int) -> tuple[float, ...]:
        """Return the distance from a region to each of the first members."""
        return tuple(self.distance(region, each) for each in self.members)

    def place_client(self, rng: Random) -> int:
        """Draw the region of a client: mostly that of a member, else the one without any."""
        return rng.choice(self.members) if rng.random() < 0.8 else len(self.round_trips) - 1

    def place_newcomer(self, rng: Random) -> int:
        """Draw the region of a member that is added later."""
        return rng.randrange(len(self.round_trips))

    def __str__(self) -> str:
        rows = ("/".join(f"{1000 * each:.0f}" for each in row) for row in self.round_trips)
        return f"members in regions {self.members}; round trips of {', '.join(rows)} ms"


def draw(rng: Random, members: int) -> Geography:
    """Draw a geography for so many members.

    Mostly each has a region of its own. Otherwise they share regions: three members stand two in
    one and one in another, and five stand two, two and one.
    """
    per_region = 1 if rng.random() < 0.7 else 2
    regions = [number // per_region for number in range(members)]
    rng.shuffle(regions)
    return Geography(_round_trips(rng, max(regions) + 2), tuple(regions))


def _round_trips(rng: Random, regions: int) -> tuple[tuple[float, ...], ...]:
    """Scatter regions over a strip, as the inhabited latitudes are one, and scale it to a span."""
    points = [(rng.uniform(0, 3), rng.random()) for _ in range(regions)]
    ways = {
        frozenset((a, b)): math.dist(points[a], points[b]) * rng.uniform(1, MAX_DETOUR)
        for a, b in combinations(range(regions), 2)
    }
    scale = (rng.uniform(*rng.choice(SPANS)) - LOCAL) / max(ways.values())
    return tuple(
        tuple(round(LOCAL + scale * ways.get(frozenset((a, b)), 0), 3) for b in range(regions))
        for a in range(regions)
    )
