"""Puts the hosts of a run into the regions of a geography."""

from __future__ import annotations

import re
from itertools import combinations
from random import Random

from tests.checkers.geography import draw

THIN = 10e6 / 8
"""The bytes a second that a thin link carries for each connection."""


class Regions:
    """Where each host stands. That depends only on the seed and the name of the host.

    Args:
        seed: decides everything.
        members: how many there are at first. Their hosts are ``a1``, ``a2``, and so on.

    Attributes:
        thin: the pairs of regions between which the speed is ``THIN``.
        spread: by which fraction the distances vary from message to message.
    """

    def __init__(self, seed: str, members: int) -> None:
        rng = Random(f"{seed} regions")
        self.geography = draw(rng, members)
        pairs, share = combinations(range(len(self.geography.round_trips)), 2), rng.choice((0, 0.5))
        self.thin = [{*pair} for pair in pairs if rng.random() < share]
        self.spread = rng.choice((0.02, 0.1, 0.3))
        self._seed = seed
        self._places = {f"a{n}": each for n, each in enumerate(self.geography.members, start=1)}

    def region(self, host: str) -> int:
        """Return where a host stands."""
        if host not in self._places:
            is_member = re.fullmatch(r"a\d+", host)
            place = self.geography.place_newcomer if is_member else self.geography.place_client
            self._places[host] = place(Random(f"{self._seed} region of {host}"))
        return self._places[host]

    def distance(self, source: str, target: str) -> float:
        """Return the seconds from one host to another."""
        return self.geography.distance(self.region(source), self.region(target))

    def speed(self, source: str, target: str) -> float | None:
        """Return the bytes a second between two hosts, if there is a limit."""
        return THIN if {self.region(source), self.region(target)} in self.thin else None

    def __str__(self) -> str:
        return f"{self.geography}; thin links: {self.thin or 'none'}"
