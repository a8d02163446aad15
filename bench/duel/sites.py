"""The geography of a duel: where its members and proposers stand, and how far apart."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Geography:
    """Sites, and who stands at them.

    Attributes:
        table: the round trip in ms, as measured from one site to another. Both directions measure
            the same way there and back, so if they are unequal, their mean counts.
        members: the site of each member. Those that are down are the last ones.
        clients: the sites that the proposers take in turn.
    """

    table: Mapping[str, Mapping[str, float]]
    members: tuple[str, ...]
    clients: tuple[str, ...]

    def round_trip_ms(self, one: str, other: str) -> float:
        """Return the round trip between two sites, or within one. Each way takes half of it."""
        return (self.table[one][other] + self.table[other][one]) / 2

    def site(self, proposer: int) -> str:
        """Return where a proposer stands."""
        return self.clients[proposer % len(self.clients)]

    def limit_ms(self, site: str, down: int = 0) -> float:
        """Return the round trip to the nearest majority that is up. No durable write is quicker."""
        up = self.members[: len(self.members) - down]
        return sorted(self.round_trip_ms(site, each) for each in up)[len(self.members) // 2]

    @property
    def longest_ms(self) -> float:
        """The longest round trip from a proposer or a member to a member."""
        callers = {*self.clients, *self.members}
        return max(self.round_trip_ms(one, other) for one in callers for other in self.members)
