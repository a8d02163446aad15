"""Rounds: what many calls ask at once, and the operations that part from it."""

from __future__ import annotations

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import (
    END,
    FAST,
    Find,
    Found,
    Prepare,
    Proposal,
    ProposalId,
    Refusal,
    Vote,
)
from paxoskv.paxos.operation import Backoff
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.requests import ACCEPT, FIND, READ, SCAN
from paxoskv.paxos.round import BatchedCall, Round
from paxoskv.paxos.scanner import Scanner
from tests.tiers import sizes

from .breaks import BREAKS
from .rules import Violation
from .schedules import run

ME, OTHER = b"m" * 16, b"o" * 16
A, B, C = (letter.encode() * 16 for letter in "ABC")
OTHERS = Proposal(ProposalId(OTHER, 1), b"other's")
TAKEN = Refusal(FAST, Vote(FAST, OTHERS), 0)


def write(key: str, serial: int) -> BatchedCall:
    """A set of version 0."""
    return BatchedCall((ACCEPT, key, 0, 0, None, serial, b"v", False), (0, ME, serial, b"v"))


def look(key: str) -> BatchedCall:
    return BatchedCall((FIND, key, END, 4), (4, OTHER, 1, b"known"))


def round_of(*calls: BatchedCall, n: int = 3) -> Round:
    return Round(calls, ME, Quorums(n), Ballots(ME))


def test_calls_with_usual_answers_end_at_a_quorum_and_writes_at_a_fast_one() -> None:
    writing, looking, reading = write("a", 1), look("b"), BatchedCall((READ, "c", 0))
    round_ = round_of(writing, looking, reading)
    assert round_.on_response(A, {}, again=False) == {}
    assert round_.on_response(B, {}, again=False) == {looking: None, reading: None}
    looking.request = reading.request = None
    assert round_.waiting
    assert round_.on_response(B, {}, again=True) == {}, "an acceptor counts once"
    assert round_.on_response(C, {}, again=False) == {writing: None}
    assert round_.slow_path == set()


def test_only_the_call_with_an_unusual_answer_goes_on_alone() -> None:
    first, second = write("a", 1), write("b", 2)
    round_ = round_of(first, second)
    round_.on_response(A, {}, again=False)
    assert round_.on_response(B, {1: TAKEN}, again=False) == {second: Backoff(1.0, 2.0)}
    assert round_.on_response(C, {}, again=False) == {first: None, second: Backoff(0.0, 0.0)}
    assert round_.slow_path == {1}
    assert isinstance(second.operation, Proposer)
    assert isinstance(second.operation.ask(), Prepare)


def test_who_waits_no_longer_goes_on_with_the_answers_so_far() -> None:
    writing = write("a", 1)
    round_ = round_of(writing)
    round_.on_response(A, {}, again=False)
    assert round_.wait_no_longer() == {}, "there is no quorum yet"
    round_.on_response(B, {}, again=False)
    assert round_.wait_no_longer() == {writing: Backoff(1.0, 1.0)}
    assert writing.operation is not None
    assert writing.operation.replied == {A, B}
    assert round_.wait_no_longer() == {}


def test_a_call_that_left_is_never_woken_and_its_unusual_answer_makes_it_an_exception() -> None:
    gone, staying = write("a", 1), write("b", 2)
    round_ = round_of(gone, staying)
    gone.request = None
    assert round_.on_response(A, {0: TAKEN}, again=False) == {}
    round_.on_response(B, {}, again=False)
    assert round_.on_response(C, {}, again=False) == {staying: None}
    assert round_.slow_path == {0}


def test_what_a_call_has_asked_elsewhere_is_not_answered_here() -> None:
    writing = write("a", 1)
    round_ = round_of(writing)
    round_.on_response(A, {0: TAKEN}, again=False)
    writing.request = next_ = (ACCEPT, "a", 0, 1, None, 1, b"v", False)
    assert round_.on_response(B, {0: TAKEN}, again=False) == {}
    assert writing.request is next_
    assert not round_.waiting


def test_r6_one_newer_version_is_looked_into_though_others_know_of_none() -> None:
    looking = look("a")
    round_ = round_of(looking)
    newer = Found(5, Vote(FAST, OTHERS), 5)
    assert round_.on_response(A, {0: newer}, again=False) == {}
    assert round_.on_response(B, {}, again=False) == {looking: Backoff(1.0, 1.0)}
    assert round_.on_response(C, {}, again=False) == {looking: Find("a", 5)}, "nobody voted there"


def test_an_answer_that_cannot_be_left_out_ends_only_the_call_that_needs_it() -> None:
    scan, writing = BatchedCall((SCAN, "", "")), write("a", 1)
    scan.operation = Scanner("", "", Quorums(1), Ballots(ME))
    steps = round_of(scan, writing, n=1).on_response(A, {}, again=False)
    assert isinstance(steps[scan], ProtocolError)
    assert steps[writing] is None


# --- random schedules ----------------------------------------------------------------------


@pytest.mark.parametrize("schedules", sizes(60, 300))
def test_whatever_happens_to_frames_calls_and_acceptors_the_rules_are_kept(schedules: int) -> None:
    run(schedules)


@pytest.mark.parametrize("schedules", sizes(6, 30))
def test_r13_the_rules_are_kept_while_two_clients_change_the_members(schedules: int) -> None:
    run(schedules, changes=True)


@pytest.mark.parametrize(
    "name",
    [
        "r4 a majority is enough at ballot 0",
        "r7 who dropped a version is believed never to have voted",
        "r8 unusual answers to calls that left make no exception",
        "calls that left are woken",
        "operations do not get the answers so far",
    ],
)
def test_what_is_broken_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """`tests.checkers.model` tries all breaks."""
    BREAKS[name].apply(monkeypatch)
    with pytest.raises((Violation, AssertionError, ProtocolError)):
        run(2000)
