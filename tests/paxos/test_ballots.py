"""Ballots stay unique for each instance, and no instance can use up those of the others (R5)."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.limits import ERA_BALLOTS
from paxoskv.paxos import ballots as module
from paxoskv.paxos.ballots import MAX_LEAPS, MAX_RETRY_STEP, MAX_STEP, Ballots, below_all
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import FAST, Ballot, Instance

ME, OTHER = b"m" * 16, b"o" * 16
QUIET = Instance("quiet", 0)


def test_r5_a_leap_counts_for_its_instance_alone() -> None:
    ballots, pushed = Ballots(ME), Instance("pushed", 0)
    assert ballots.draw(QUIET, Ballot(6, OTHER)).n == 7
    assert ballots.draw(pushed, Ballot(1_000_000, OTHER)).n == 1_000_001
    assert ballots.draw(QUIET, FAST).n == 1032
    assert ballots.draw(pushed, FAST).n == 1_000_002


def test_r5_only_a_retry_takes_the_step_and_the_counter_records_it() -> None:
    ballots = Ballots(ME, lambda: 10)
    assert ballots.draw(QUIET, below_all(0)).n == 1
    assert ballots.draw(QUIET, Ballot(6, OTHER)).n == 16
    assert ballots.draw(QUIET, Ballot(6, OTHER)).n == 26
    assert ballots.draw(QUIET, below_all(0)).n == 27
    assert ballots.draw(QUIET, Ballot(25 + MAX_STEP, OTHER)).n == 27 + MAX_STEP
    assert ballots.draw(QUIET, below_all(2)).n == ballots_of(2).start


@pytest.mark.parametrize("room", [0, MAX_LEAPS])
@pytest.mark.parametrize("seen", [10**6, ballots_of(2).stop - 2])
def test_leaps_and_the_high_counter_step_by_1(
    seen: int, room: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_LEAPS", room)
    assert Ballots(ME, lambda: 10).draw(QUIET, Ballot(seen, OTHER)).n == seen + 1


@pytest.mark.parametrize("step", [1, MAX_RETRY_STEP])
@pytest.mark.parametrize("room", [0, 1, 2, MAX_LEAPS])
def test_r5_no_ballot_is_drawn_twice_for_an_instance(
    room: int, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_LEAPS", room)
    edges = [3, MAX_STEP, 3 * MAX_STEP, *(ERA_BALLOTS // 4 * n for n in (1, 2, 3, 4))]
    for rng in map(Random, range(100)):
        ballots, drawn = Ballots(ME, partial(rng.randint, 1, step)), set()
        for epoch in [0] * 30 + [1] * 30:
            era, instance = ballots_of(epoch), Instance("k", rng.randrange(4))
            n = min(era.start + rng.choice(edges) + rng.randint(-3, 1), era.stop - 1)
            with suppress(ProtocolError):
                ballot = ballots.draw(instance, Ballot(n, OTHER))
                assert n < ballot.n < era.stop
                assert (instance, ballot) not in drawn
                drawn.add((instance, ballot))


@pytest.mark.parametrize("epoch", [0, 2])
def test_r12_more_leaps_than_are_remembered_leave_ballots_for_other_keys(epoch: int) -> None:
    ballots, era = Ballots(ME), ballots_of(epoch)
    for ver in range(MAX_LEAPS + 1):
        ballots.draw(Instance("pushed", ver), Ballot(era.stop - 2, OTHER))
    with pytest.raises(ProtocolError, match="no ballot is left"):
        ballots.draw(Instance("pushed too", 0), Ballot(era.stop - 2, OTHER))
    assert ballots.draw(QUIET, below_all(epoch)).n <= era.start + MAX_LEAPS * MAX_STEP
    assert ballots.draw(QUIET, Ballot(era.start + 10**9, OTHER)).n == era.start + 10**9 + 1
