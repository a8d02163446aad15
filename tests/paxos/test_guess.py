"""The guess: a write's look-up may end with one reply, if that shows what is chosen."""

from __future__ import annotations

import pytest

from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import NO_TOP
from paxoskv.paxos.operation import Latest
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.reader import Guesser

from .moving import id_of
from .pure import Acceptors


def anything(_):
    return True


def guesser_of(is_good):
    return Guesser("foo", id_of("A"), is_good, Quorums(3), Ballots(b"m" * 16))


@pytest.fixture
def acceptors():
    return Acceptors()


def choose(acceptors, names, ver):
    proposal = acceptors.vote("BC", ver, b"%d" % ver)
    acceptors.commit(names, ver, proposal)
    return Latest(ver, proposal)


def test_r6_the_first_reply_is_marked_as_a_guess_because_it_may_be_stale(acceptors):
    stale, _ = choose(acceptors, "ABC", 0), choose(acceptors, "BC", 1)
    guesser = guesser_of(anything)
    assert acceptors.drive(guesser, "A") == stale
    assert (guesser.guessed_by, guesser.first_top) == (id_of("A"), 0)


def test_r6_no_version_is_a_guess_too(acceptors):
    choose(acceptors, "BC", 0)
    guesser = guesser_of(anything)
    assert acceptors.drive(guesser, "A") is None
    assert (guesser.guessed_by, guesser.first_top) == (id_of("A"), NO_TOP)


def test_r7_a_vote_is_no_guess_because_it_may_never_be_chosen(acceptors):
    latest = choose(acceptors, "ABC", 0)
    acceptors.vote("A", 1, b"lone")
    guesser = guesser_of(anything)
    assert acceptors.drive(guesser, "ABC") == latest
    assert (guesser.guessed_by, guesser.first_top) == (None, 1)


@pytest.mark.parametrize("is_good", [lambda _: False, lambda proposal: proposal is not None])
def test_r6_after_an_unwanted_first_reply_a_quorum_decides(acceptors, is_good):
    latest = choose(acceptors, "BC", 0)
    guesser = guesser_of(is_good)
    assert acceptors.drive(guesser, "AB") == latest
    assert (guesser.guessed_by, guesser.first_top) == (None, NO_TOP)


def test_only_the_near_acceptor_gives_a_guess(acceptors):
    """The others were not asked whether they lag."""
    _, latest = choose(acceptors, "ABC", 0), choose(acceptors, "BC", 1)
    guesser = guesser_of(anything)
    assert acceptors.drive(guesser, "BC") == latest
    assert (guesser.guessed_by, guesser.first_top) == (None, None)


def test_the_caller_judges_the_proposal(acceptors):
    latest, judged = choose(acceptors, "ABC", 0), []
    guesser = guesser_of(judged.append)
    assert acceptors.drive(guesser, "AB") == latest
    assert judged == [latest.proposal]
    assert guesser.guessed_by is None
