"""Epochs and eras: which ballots belong to which members (rule R13).

Epochs alternate. One with an even number is *stable*, and has one list of members. The *joint*
epoch after it has two, the old and the new one (joint consensus). A joint epoch and the stable
epoch after it form one *era*.

    epoch                0      1        2      3        4
    members              ABC    ABC+ABD  ABD    ABD+ADE  ADE
    ballots are of era   0      1        1      2        2
    votes count from     0      0        1      1        2

Each era has ballots of its own, above all earlier ones. During a joint epoch, everything that
was chosen before it is copied to the new members. From then on, votes of earlier eras are *void*.
"""

from __future__ import annotations

from paxoskv.limits import ERA_BALLOTS, FIRST_ERA_BALLOTS


def is_change(epoch: int) -> bool:
    """Return whether an epoch is a joint epoch, which has two lists of members."""
    return epoch % 2 == 1


def ballots_of(epoch: int) -> range:
    """Return the numbers of the ballots that proposers may use in an epoch, besides ballot 0."""
    start = _start((epoch + 1) // 2)
    return range(start + 1, start + ERA_BALLOTS if epoch else FIRST_ERA_BALLOTS)


def zero_of(epoch: int) -> int:
    """Return the number that "ballot 0" stands for in an epoch. All votes below it are void.

    In a joint epoch this is ballot 0 of the previous era, at which no more votes are cast. So each
    epoch has just one ballot 0. Messages simply call it 0, and only acceptors know its number.
    """
    return _start(epoch // 2)


def era_start(n: int) -> int:
    """Return the number of ballot 0 in the era to which a ballot belongs."""
    return n - n % ERA_BALLOTS if n >= FIRST_ERA_BALLOTS else 0


def is_last(n: int) -> bool:
    """Return whether a ballot is the last of its era."""
    return n + 1 >= FIRST_ERA_BALLOTS and (n + 1) % ERA_BALLOTS == 0


def _start(era: int) -> int:
    return FIRST_ERA_BALLOTS + era * ERA_BALLOTS if era else 0
