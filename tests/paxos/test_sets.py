"""Rules R7 and R11 on the pure code: what an exclusive set finds out about its version."""

from __future__ import annotations

from paxoskv.paxos.appender import Appender
from paxoskv.paxos.ballots import Ballots, below_all
from paxoskv.paxos.inquirer import Inquirer
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Find,
    Instance,
    Prepare,
    Proposal,
    Refusal,
    Superseded,
    Voted,
)
from paxoskv.paxos.operation import Done, Latest
from paxoskv.paxos.quorums import Quorums

from .pure import Acceptors, proposal_of

ME, OTHER = b"m" * 16, b"o" * 16
THREE = Quorums(3)
FIRST = Instance("foo", 0)
OWN = proposal_of(ME, b"mine")


def inquire(acceptors: Acceptors, answering: str) -> object:
    return acceptors.drive(Inquirer(FIRST, OWN, THREE, Ballots(ME)), answering)


def append(acceptors: Acceptors, names: str, ver: int, proposal: Proposal) -> list[object]:
    """Let an Accept at ballot 0 arrive at some acceptors. Return the types of their replies."""
    accept = Accept(Instance("foo", ver), FAST, proposal, append=True)
    return [type(acceptors.by_name[name].handle(accept)) for name in names]


def test_r11_an_inquirer_proposes_nothing_new_and_stops_accepts_on_their_way() -> None:
    acceptors = Acceptors()
    assert inquire(acceptors, "AB") is None
    assert {*map(type, acceptors.requests)} == {Prepare}
    assert append(acceptors, "ABC", 0, OWN) == [Refusal, Refusal, Voted]


def test_r4_an_inquirer_finishes_what_may_be_chosen() -> None:
    acceptors = Acceptors()
    rival = acceptors.vote("A", 0, b"theirs")
    assert inquire(acceptors, "AB") == rival
    assert inquire(acceptors, "BC") == rival


def test_r11_an_inquirer_does_not_finish_a_lone_append() -> None:
    acceptors = Acceptors()
    append(acceptors, "A", 0, OWN)
    assert inquire(acceptors, "AB") is None


def test_r11_an_appender_shows_who_has_won_its_version_although_there_is_a_later_one() -> None:
    rival, later = proposal_of(OTHER, b"theirs"), proposal_of(OTHER, b"later", 2)
    appender = Appender(FIRST, OWN, THREE, Ballots(ME), fast=True)
    appender.ask()
    assert appender.receive(b"A" * 16, Superseded(rival, 1, later, 1)) == Done(Latest(1, later))
    assert appender.decision == rival


def test_r7_an_appender_leaves_a_skipped_version_undecided() -> None:
    acceptors = Acceptors()
    later = acceptors.vote("BC", 2, b"later")
    appender = Appender(FIRST, OWN, THREE, Ballots(ME))
    assert acceptors.drive(appender, "ABC") == Latest(2, later)
    assert appender.decision is None
    assert Accept not in map(type, acceptors.requests)


def test_r7_a_lone_append_above_a_gap_does_not_block_an_appender() -> None:
    acceptors = Acceptors()
    append(acceptors, "A", 9, proposal_of(OTHER, b"never finished"))
    assert acceptors.drive(Appender(FIRST, OWN, THREE, Ballots(ME)), "AB") == Latest(0, OWN)
    assert Find in map(type, acceptors.requests)


def test_r13_an_abandoned_proposal_goes_on_after_a_look_up_in_a_later_epoch() -> None:
    acceptors = Acceptors()
    appender = Appender(FIRST, OWN, THREE, Ballots(ME), fast=True)
    appender.ask()
    appender.missed([b"A" * 16, b"B" * 16])
    assert appender.maybe is None
    for acceptor in acceptors.by_name.values():
        acceptor.epoch = 2
    appender.enter(Quorums(3, 2))
    assert acceptors.drive(appender, "AB") == Latest(0, OWN)
    look_up, prepare, accept = acceptors.requests
    assert isinstance(look_up, Find)
    assert accept.ballot == prepare.ballot > below_all(2)
    assert appender.maybe == OWN
