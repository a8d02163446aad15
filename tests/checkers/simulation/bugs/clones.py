"""Bugs that show only if a client is copied."""

from __future__ import annotations

from paxoskv.client.links import cluster
from paxoskv.client.links.randomness import RandomBallots
from paxoskv.locks._lock import Contender
from paxoskv.paxos.ballots import Ballots
from tests.checkers.simulation.observer import Observer
from tests.support.breaks import replacement

from .rules import OTHER_VALUE
from .table import FALSE_BELIEF, Runs, add, bug

CLONES = Runs("clones", 5.0, (), seeds=60)


@bug(RandomBallots, "serial", CLONES, f"{OTHER_VALUE}|was told twice")
def r5_serials_come_from_a_counter(right):
    return Ballots.serial


@bug(RandomBallots, "_ballot", CLONES, " share Ballot")
def r5_ballots_have_no_tails(right):
    return Ballots._ballot


_COUNTED = replacement(cluster, "random_number", lambda count: count)
_UNCHECKED = replacement(Observer, "_check_number", lambda *_: None)  # so that the harm shows

add("r8 frame numbers come from a counter", _COUNTED, CLONES, "both send Accepts in frame")
add(
    "r8 a notice is taken for the frame of another copy",
    _COUNTED,
    CLONES.but(setup=[_UNCHECKED]),
    FALSE_BELIEF,
)


@bug(Contender, "yield_to_copy", CLONES, "^two holders")
def a_copied_holder_does_not_yield(right):
    return lambda self, lease: None
