"""Which path a write takes, given the latencies of the members. This does no I/O.

No durable write is quicker than one round trip to the nearest quorum. The fast path takes longer if
it waits for a distant member, and so does a look-up before the write. With round trips of 1, 13 and
29 ms, a write has these paths, and takes the quickest:

    the fast path                                          29 ms
    the two phases                                    13 + 13 ms
    an early Accept (:mod:`.paxos.early_accept`)   1 + 13 + 1 ms

The look-up may end with the near member's reply, after 1 ms instead of 13. That *guess* is as good
as a cached version: the write verifies either (rule R7).

A client with ``fast=False`` never proposes at ballot 0. Its phase 1 still recovers what may have
been chosen there, because other clients may use that ballot.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from paxoskv.limits import KIB, LATE
from paxoskv.paxos.quorums import Quorums

MIN_GAIN: Final = LATE
"""How many seconds another path must save. None saves that much on a local network."""

MAX_EARLY_BYTES: Final = 16 * KIB
"""An early Accept sends its value twice. With a larger one, that may cost more than it saves."""


class Path(Enum):
    """How a write begins. After a refusal, its state machine decides."""

    FAST = auto()
    TWO_PHASES = auto()
    EARLY_ACCEPT = auto()


class Costs(NamedTuple):
    """How many seconds each kind of look-up and each path takes; infinite if it is impossible."""

    guess: float
    look_up: float
    fast: float
    two_phases: float
    early_accept: float

    @property
    def is_worth_guessing(self) -> bool:
        """Whether a write should follow the near member's latest version, not a quorum's."""
        return self.guess + MIN_GAIN < self.look_up


def are_unequal(round_trips: Sequence[float]) -> bool:
    """Return whether some round trips, in seconds, differ by enough to matter."""
    return bool(round_trips) and min(round_trips) + MIN_GAIN < max(round_trips)


def costs_of(latencies: Sequence[float], quorums: Quorums, *, can_accept_early: bool) -> Costs:
    """Estimate the costs.

    Args:
        latencies: of the responsive members, in seconds and in ascending order. They must be a
            quorum, of at least two.
        can_accept_early: whether the *voter*, the last of the nearest quorum, knows that request.
    """
    *_, before_voter, voter = latencies[: quorums.quorum]
    # The promise of another member at the voter's distance could end phase 1 first.
    is_alone = min(latencies[quorums.quorum :], default=math.inf) > voter + MIN_GAIN
    return Costs(
        guess=latencies[0],
        look_up=voter,
        fast=min(latencies[quorums.fast_quorum - 1 :], default=math.inf),
        two_phases=2 * voter,
        early_accept=voter + 2 * before_voter if can_accept_early and is_alone else math.inf,
    )


def choose_path(costs: Costs, size: int, *, may_be_fast: bool) -> Path:
    """Return the path for a value of ``size`` bytes. Of two similar ones, the simpler wins.

    Args:
        may_be_fast: False for an exclusive set whose version is probably taken. It must begin with
            phase 1.
    """
    early_accept = costs.early_accept if size <= MAX_EARLY_BYTES else math.inf
    good_enough = min(costs.two_phases, early_accept) + MIN_GAIN
    if may_be_fast and costs.fast <= good_enough:
        return Path.FAST
    return Path.TWO_PHASES if costs.two_phases <= good_enough else Path.EARLY_ACCEPT
