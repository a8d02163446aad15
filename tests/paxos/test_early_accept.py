"""The early Accept: what it means to an acceptor, when it is sent, and what its replies show."""

from __future__ import annotations

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.early_accept import meaning
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Chosen,
    Compacted,
    EarlyAccept,
    Find,
    Instance,
    Prepare,
    Promise,
    Refusal,
    Vote,
    Voted,
)
from paxoskv.paxos.operation import Backoff, Done, Indeterminate, Latest
from paxoskv.paxos.quorums import Joint, Quorums
from paxoskv.paxos.requests import ACCEPT
from paxoskv.paxos.round import BatchedCall, Promised, Round, prepare_if_needed
from paxoskv.wire.codec import to_array

from .pure import proposal_of

ME, OTHER = b"m" * 16, b"o" * 16
A, B, C, D = (letter.encode() * 16 for letter in "ABCD")
VER = 5
INSTANCE = Instance("k", VER)
OWN, OTHERS = proposal_of(ME, b"own"), proposal_of(OTHER, b"other's")
LOW, HIGH = Ballot(1, b"a" * 16), Ballot(1000, OTHER)
HAS_VOTE = Promise(Vote(LOW, OTHERS), VER)
HAS_LATER_VERSION = Promise(None, VER + 1)
REFUSED = Refusal(HIGH, None, VER - 1)
DROPPED = Compacted(VER + 20, OTHERS, VER + 20)
THREE = Quorums(3)


class Write:
    """A write that has sent its first request, in rounds of its own. A put, unless ``is_set``."""

    def __init__(self, quorums=THREE, *, is_set=False, fast=False, may_accept_early=True):
        self.quorums, self.ballots = quorums, Ballots(ME)
        self.call = BatchedCall((ACCEPT, "k", VER, 0, None, 1, OWN.value, not is_set))
        self.call.may_accept_early = may_accept_early
        prepare_if_needed(self.call, quorums, self.ballots, fast=fast)
        self.ballot = Ballot(self.call.request[3], ME)
        self.round = Round([self.call], ME, quorums, self.ballots)

    @classmethod
    def early(cls, quorums=THREE, *, is_set=False):
        """Return one that has the promise of A, and has asked B for an early vote."""
        write = cls(quorums, is_set=is_set)
        write.hear(A)
        write.send(write.accept_early(B))
        return write

    @property
    def maybe(self):
        return self.call.operation.maybe

    def hear(self, acceptor, reply=None, *, again=False):
        replies = {} if reply is None else {0: reply}
        return self.round.on_response(acceptor, replies, again).get(self.call)

    def accept_early(self, voter):
        return self.round.accept_early(voter).get(self.call)

    def send(self, request):
        self.call.request = to_array(request, ME)
        self.round = Round([self.call], ME, self.quorums, self.ballots)


# --- the acceptor --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("acceptor", "top", "votes"),
    [(B, -1, True), (B, VER - 1, True), (B, VER, False), (B, VER + 1, False), (A, VER - 1, False)],
)
def test_r4_only_the_voter_votes_and_only_with_nothing_to_report(acceptor, top, votes):
    meant = meaning(EarlyAccept(INSTANCE, HIGH, OWN, B), acceptor, top)
    assert meant == (Accept(INSTANCE, HIGH, OWN) if votes else Prepare(INSTANCE, HIGH))


# --- when it is sent -----------------------------------------------------------------------


def test_the_near_promise_the_early_vote_and_the_near_vote_choose_a_proposal():
    write = Write()
    assert write.hear(A) is None
    early = write.accept_early(B)
    assert early == EarlyAccept(INSTANCE, write.ballot, OWN, B)
    write.send(early)
    assert write.hear(A) is None
    accept = write.hear(B, Voted(VER))
    assert accept == Accept(INSTANCE, write.ballot, OWN)
    write.send(accept)
    assert write.hear(A) == Done(Latest(VER, OWN))
    assert write.call.operation.commit is not None


@pytest.mark.parametrize("reply", [HAS_VOTE, REFUSED, Chosen(OTHERS, VER), DROPPED])
def test_r4_an_early_accept_needs_near_promises_without_a_vote(reply):
    write = Write()
    write.hear(A, reply)
    assert write.accept_early(B) is None


def test_r7_an_early_accept_needs_near_promises_without_a_later_version():
    write = Write()
    write.hear(A, HAS_LATER_VERSION)
    assert write.accept_early(B) is None


def test_a_near_member_that_lags_has_nothing_to_report():
    write = Write()
    write.hear(A, Promise(None, VER - 3))
    assert type(write.accept_early(B)) is EarlyAccept


def test_r4_the_voter_must_complete_a_quorum():
    write = Write(Quorums(5))
    write.hear(A)
    assert write.accept_early(C) is None
    write.hear(B)
    assert write.accept_early(B) is None
    assert write.accept_early(C).voter == C


def test_r4_every_near_promise_must_be_empty():
    write = Write(Quorums(5))
    write.hear(A, HAS_VOTE)
    write.hear(B)
    assert write.accept_early(C) is None


def test_r4_in_a_joint_epoch_the_voter_must_complete_both_majorities():
    write = Write(Joint([A, B, C], [A, B, D], 1))
    write.hear(A)
    assert write.accept_early(C) is None
    assert write.accept_early(B).voter == B


def test_r7_a_write_has_one_voter():
    write = Write()
    write.hear(A)
    assert write.accept_early(B)
    assert write.accept_early(C) is None


@pytest.mark.parametrize("how", [{"may_accept_early": False}, {"fast": True}])
def test_no_early_accept_follows_the_fast_path_or_a_write_that_wants_none(how):
    write = Write(**how)
    write.hear(A)
    assert write.accept_early(B) is None


def test_no_early_accept_follows_a_later_prepare():
    write = Write()
    write.hear(A, REFUSED)
    assert isinstance(write.hear(B, REFUSED), Backoff)
    write.send(write.call.operation.ask())
    write.hear(A)
    assert write.accept_early(B) is None


def test_no_early_accept_follows_a_quorum_of_promises():
    write = Write()
    write.hear(A)
    step = write.hear(C)
    assert isinstance(step, Promised)
    write.call.request = step.accept
    assert write.accept_early(B) is None


# --- its replies ---------------------------------------------------------------------------


@pytest.mark.parametrize("who", [B, C])
def test_an_empty_promise_of_the_voter_or_of_another_acceptor_ends_phase_1(who):
    write = Write.early()
    accept = write.hear(who)
    assert accept == Accept(INSTANCE, write.ballot, OWN)
    write.send(accept)
    assert write.hear(A) is None, "a promise is no vote"
    assert write.hear(who) == Done(Latest(VER, OWN))


def test_a_resent_early_accept_shows_the_vote_in_a_promise():
    write = Write.early()
    accept = write.hear(B, Promise(Vote(write.ballot, OWN), VER), again=True)
    assert accept == Accept(INSTANCE, write.ballot, OWN)


def test_r4_a_vote_of_another_acceptor_is_an_error():
    write = Write.early()
    assert isinstance(write.hear(C, Voted(VER)), ProtocolError)


@pytest.mark.parametrize("who", [B, C])
def test_r5_another_proposal_needs_another_ballot(who):
    write = Write.early()
    step = write.hear(who, HAS_VOTE)
    assert type(step) is Prepare
    assert step.ballot > write.ballot


def test_r5_another_proposal_needs_another_ballot_also_after_the_early_vote():
    """Only in a joint epoch can a further acceptor promise without completing a quorum."""
    write = Write.early(Joint([A, B, C], [A, B, D], 1))
    assert write.hear(C, HAS_VOTE) is None
    step = write.hear(B, Voted(VER))
    assert type(step) is Prepare
    assert step.ballot > write.ballot
    assert write.maybe == OWN


@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize("reply", [HAS_VOTE, REFUSED, DROPPED])
@pytest.mark.parametrize(
    ("who", "again", "maybe"), [(B, False, None), (B, True, OWN), (C, False, OWN)]
)
def test_r7_only_the_voters_first_reply_rules_the_proposal_out(is_set, reply, who, again, maybe):
    write = Write.early(is_set=is_set)
    assert write.maybe == OWN
    write.hear(who, reply, again=again)
    assert write.maybe == maybe


def test_r7_a_put_moves_on_if_the_voter_has_dropped_the_version():
    assert Write.early().hear(B, DROPPED) == Done(Latest(VER + 20, OTHERS))


def test_r7_a_put_sends_no_accept_below_the_voters_top():
    write = Write.early()
    assert isinstance(write.hear(B, HAS_LATER_VERSION), Backoff)
    assert write.maybe is None
    assert type(write.call.operation.ask()) is Find


def test_r7_an_early_vote_for_a_version_that_another_has_dropped_has_an_unknown_outcome():
    write = Write.early()
    assert isinstance(write.hear(C, DROPPED), Backoff)
    assert isinstance(write.hear(B, Voted(VER)), Backoff)
    write.send(write.call.operation.ask())
    assert write.hear(C, DROPPED) == Done(Indeterminate(Latest(VER + 20, OTHERS)))


@pytest.mark.parametrize(("missed", "maybe"), [([B], None), ([A, C], OWN)])
def test_r13_only_a_voter_that_missed_the_frame_rules_the_proposal_out(missed, maybe):
    write = Write.early()
    steps = write.round.leave(Joint([A, B, C], [A, B, D], 1), missed)
    assert type(steps[write.call]) is Prepare
    assert write.maybe == maybe


# --- the fast path after a guess, with the near member last --------------------------------


def test_r7_one_refusal_rules_an_append_out_if_the_near_member_is_never_asked():
    write = Write(fast=True)
    write.hear(B, DROPPED)
    assert write.maybe == OWN
    assert type(write.round.leave(THREE, [A])[write.call]) is Find
    assert write.maybe is None


def test_r7_with_five_acceptors_it_takes_three_refusals():
    for refusing, maybe in ([B, C], OWN), ([B, C, D], None):
        write = Write(Quorums(5), fast=True)
        for who in refusing:
            write.hear(who, Refusal(FAST, None, VER + 1))
        write.round.leave(write.quorums, [A])
        assert write.maybe == maybe
