"""The handover: what the new members of a cluster must learn before a change is over (rule R13).

Whatever was chosen before a change has left its mark on each majority of the old members: a vote,
the proposal known as chosen, or a floor above it. So their stock shows all that there is to learn.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from .messages import AcceptorId, Instance, Inventory, Knowledge


class Gap(NamedTuple):
    """An instance of which some new members know too little.

    Attributes:
        instance: the instance.
        source: an acceptor that knows enough. None: there are only votes, so it has to be
            settled first.
        learners: those who must learn what is chosen there, if anything is.
    """

    instance: Instance
    source: AcceptorId | None
    learners: list[AcceptorId]


def compare(
    inventories: Mapping[AcceptorId, Inventory],
    learners: Collection[AcceptorId],
    newcomers: Collection[AcceptorId] = (),
) -> tuple[list[Gap], Instance | None]:
    """Compare the answers to one Survey, as far as all of them reach.

    Args:
        inventories: the answers of a majority of the old members, and of the pupils.
        learners: the new members that shall know all.
        newcomers: those that are no old members. They may keep fewer versions, and that must not
            make the others drop theirs.

    Returns:
        What they lack, in order; and where the next Survey starts, or None if this was the last.
    """
    end = min(
        (inventory.end for inventory in inventories.values() if inventory.end is not None),
        default=None,
    )
    shown: dict[tuple[str, int], dict[AcceptorId, Knowledge]] = {}
    floors: dict[str, int] = {}
    for acceptor, inventory in inventories.items():
        for key, ver, has in inventory.items:
            if end is None or (key, ver) < end:
                shown.setdefault((key, ver), {})[acceptor] = has
                if has is Knowledge.FLOOR and acceptor not in newcomers:
                    floors[key] = max(floors.get(key, 0), ver)
    gaps = []
    for (key, ver), who in sorted(shown.items()):
        floor = floors.get(key, 0)
        enough = Knowledge.FLOOR if 0 < ver == floor else Knowledge.CHOSEN
        behind = [each for each in learners if who.get(each, Knowledge.VOTE) < enough]
        if behind and ver >= floor:
            sources = [each for each, has in who.items() if has >= enough]
            source = min(sources, key=newcomers.__contains__, default=None)
            gaps.append(Gap(Instance(key, ver), source, behind))
    return gaps, end
