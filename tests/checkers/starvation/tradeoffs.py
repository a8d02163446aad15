"""Regressions that are the price of a fix, and that the manual's page on upgrades states.

Such mixes are still compared and reported. A trade-off excuses one figure against one release, so
it has no effect on the comparisons of the next release.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from .draws import draw
from .mixes import Mix


class Tradeoff(NamedTuple):
    """An attribute of a report that was better at a commit, the cause, and the mixes affected."""

    figure: str
    commit: str
    cause: str
    applies: Callable[[Mix], bool]
    example: Mix


def _has_short_timeouts_and_thin_link(mix: Mix) -> bool:
    """Return whether no timeout is as long as advised, and the coordinator's link is congested."""
    sickness, advised = mix.sickness, mix.advised_timeout / mix.round_trip
    is_thin = sickness and sickness.kind == "thin" and sickness.member in mix.coordinators[:1]
    return bool(is_thin) and all(each.timeout and each.timeout < advised for each in mix.writers)


TRADEOFFS = {
    "a merged queue": Tradeoff(
        "failed_calls",
        "ceb6c638",
        "the winners join the queue of those who skip a slow coordinator, so a writer that used to "
        "overtake the distant ones waits for them, which takes longer than its short timeout",
        _has_short_timeouts_and_thin_link,
        draw(71415498),
    ),
}


def tradeoff_for(mix: Mix, commit: str, figures: Collection[str]) -> str | None:
    """Return the name of a trade-off that explains all figures that were better at a commit."""
    for name, each in TRADEOFFS.items():
        if {*figures} == {each.figure} and commit[:7] == each.commit[:7] and each.applies(mix):
            return name
    return None
