"""The check of runs accepts what the spec allows, and names the rule that forbids anything else."""

from __future__ import annotations

import pytest

from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Chosen,
    Commit,
    Compacted,
    EarlyAccept,
    Instance,
    Prepare,
    Promise,
    Proposal,
    ProposalId,
    Read,
    Vote,
    Voted,
)
from tests.checkers.simulation.run import simulate
from tests.paxos.schedules import check_against_spec

from .record import Record
from .replay import NotInSpecError

KEY = Instance("k", 0)
TEA, COFFEE = (Proposal(ProposalId(b"x", n), value) for n, value in enumerate([b"tea", b"coffee"]))
ONE, TWO, THREE = (Ballot(n, b"x") for n in (1, 2, 3))


class Run:
    """Messages about one instance, written by hand. Acceptors are letters."""

    def __init__(self, *lists, in_order=True):
        self.record, self.lists, self.epoch = Record(in_order=in_order), lists, 0

    def promise(self, nodes, ballot, vote=None):
        self._exchange(nodes, Prepare(KEY, ballot), Promise(vote, 0))

    def vote(self, nodes, ballot, proposal):
        self._exchange(nodes, Accept(KEY, ballot, proposal), Voted(0))

    def vote_early(self, nodes, ballot, proposal):
        self._exchange(nodes, EarlyAccept(KEY, ballot, proposal, b"voter"), Voted(0))

    def write(self, nodes, ballot, proposal):
        self.promise(nodes, ballot)
        self.vote(nodes, ballot, proposal)

    def _exchange(self, nodes, request, reply):
        self.record.request(self.epoch, request)
        for node in nodes:
            self.record.reply(node, self.epoch, request, reply)

    def hand_over(self, entered, knowing=""):
        self.record.handover(entered, lambda _: knowing)
        self.epoch = self.epoch // 2 * 2 + 2

    def check(self):
        return self.record.check([{node: node for node in each} for each in self.lists])

    def is_refused(self, reason):
        with pytest.raises(NotInSpecError, match=reason):
            self.check()


def test_the_winner_of_a_dropped_version_must_be_chosen():
    run = Run("ABC")
    run.write("AB", ONE, TEA)
    run.record.reply("A", 0, Prepare(KEY, TWO), Compacted(0, TEA, 0, TEA.id))
    run.check()
    run.record.reply("B", 0, Prepare(KEY, TWO), Compacted(0, TEA, 0, COFFEE.id))
    with pytest.raises(NotInSpecError):
        run.check()


def test_a_write_is_a_run_of_the_spec():
    run = Run("ABC")
    run.write("AB", ONE, TEA)
    run.record.request(0, Commit(KEY, TEA.id, None))
    assert run.check() == {"promise": 2, "propose": 1, "vote": 2}


def test_a_proposal_needs_a_majority_of_promises():
    run = Run("ABC")
    run.write("A", ONE, TEA)
    run.is_refused("version 0 of 'k': .* promises of A, against the rule: a majority has promised")


def test_a_promise_must_report_the_highest_vote():
    run = Run("A")
    run.write("A", ONE, TEA)
    run.promise("A", TWO, Vote(ONE, TEA))
    run.vote("A", TWO, TEA)
    run.promise("A", THREE, Vote(ONE, TEA))
    run.is_refused("A promises ballot 3, but does not report its highest vote")


def test_a_proposer_may_ignore_a_promise_only_if_the_others_are_a_majority():
    run = Run("ABC")
    run.promise("AB", ONE)
    run.vote("A", ONE, TEA)
    run.promise("A", TWO, Vote(ONE, TEA))
    run.promise("BC", TWO)
    run.vote("B", TWO, COFFEE)
    run.check()
    run.promise("A", THREE, Vote(ONE, TEA))
    run.promise("C", THREE)
    run.vote("", THREE, COFFEE)
    run.is_refused("propose what may be chosen")


@pytest.mark.parametrize("in_order", [True, False])
@pytest.mark.parametrize("reported", [Vote(ONE, TEA), None])
def test_the_reply_to_a_vote_may_be_late_but_the_vote_may_not(in_order, reported):
    run = Run("ABC", in_order=in_order)
    run.promise("AB", ONE)
    run.vote("", ONE, TEA)
    run.promise("A", TWO, reported)
    run.vote("A", ONE, TEA)
    if reported:
        assert run.check()["vote"] == 1
    else:
        run.is_refused("no vote below a promise" if in_order else "does not report")


def test_an_early_vote_is_a_promise_a_proposal_and_a_vote():
    run = Run("ABC")
    run.promise("A", ONE)
    run.vote_early("B", ONE, TEA)
    run.vote("AB", ONE, TEA)
    run.record.request(0, Commit(KEY, TEA.id, None))
    assert run.check() == {"early": 1, "promise": 2, "propose": 1, "vote": 2}


def test_an_early_accept_without_a_vote_proposes_nothing():
    run = Run("ABC")
    run.promise("A", ONE)
    run.vote_early("", ONE, TEA)
    assert run.check() == {"promise": 1}


def test_an_early_vote_after_the_accept_is_only_a_vote():
    run = Run("ABC")
    run.promise("A", ONE)
    run.vote_early("", ONE, TEA)
    run.write("C", ONE, TEA)
    run.vote_early("B", ONE, TEA)
    assert run.check() == {"promise": 2, "propose": 1, "vote": 2}


@pytest.mark.parametrize("in_order", [True, False])
def test_an_early_vote_may_show_only_in_a_later_promise(in_order):
    run = Run("ABC", in_order=in_order)
    run.promise("A", ONE)
    run.vote_early("", ONE, TEA)
    run.promise("B", TWO, Vote(ONE, TEA))
    assert run.check()["early"] == 1


def test_the_reply_to_an_early_vote_may_be_overtaken():
    run = Run("ABC", in_order=False)
    run.promise("A", ONE)
    run.vote_early("", ONE, TEA)
    run.promise("B", TWO, Vote(ONE, TEA))
    run.promise("B", ONE)
    run.vote_early("B", ONE, TEA)
    assert run.check()["early"] == 1


def test_r4_an_early_vote_must_complete_a_majority_of_promises():
    run = Run("ABC")
    run.promise("A", ONE)
    run.vote_early("A", ONE, TEA)
    run.is_refused("a majority has promised")


@pytest.mark.parametrize(
    ("who", "reason"), [("A", "propose what may be chosen"), ("B", "does not report its highest")]
)
def test_r4_an_early_vote_needs_promises_with_nothing_to_report(who, reason):
    run = Run("ABC")
    run.write(who + "C", ONE, COFFEE)
    run.promise("A", TWO, Vote(ONE, COFFEE) if who == "A" else None)
    run.vote_early("B", TWO, TEA)
    run.is_refused(reason)


def test_r5_an_early_vote_takes_its_ballot():
    run = Run("ABC")
    run.promise("AC", ONE)
    run.vote_early("B", ONE, TEA)
    run.vote("", ONE, COFFEE)
    run.is_refused("one proposal at a ballot")


def test_a_vote_is_not_moved_before_its_proposal():
    run = Run("ABC", in_order=False)
    run.promise("A", ONE)
    run.vote("A", FAST, TEA)
    run.is_refused("A votes .* no vote below a promise")


@pytest.mark.parametrize("voters", ["AB", "ABC"])
def test_only_what_is_chosen_may_be_believed(voters):
    run = Run("ABC")
    run.vote(voters, FAST, TEA)
    run.record.reply("A", 0, Read(KEY), Chosen(TEA, 0))
    if voters == "ABC":
        run.check()
        run.record.belief(KEY, TEA._replace(value=b"water"))
    run.is_refused("for chosen, but it is not")


@pytest.mark.parametrize(
    ("entered", "knowing", "reason"),
    [("ABC", "D", "their votes are settled"), ("C", "", "an old majority is asked")],
)
def test_a_chosen_value_must_be_handed_over(entered, knowing, reason):
    run = Run("ABC", "ADE")
    run.write("AB", ONE, TEA)
    run.hand_over(entered, knowing)
    run.is_refused(reason)


def test_a_member_that_knows_the_value_never_votes_again():
    run = Run("ABC", "ADE")
    run.write("AB", ONE, TEA)
    run.hand_over("AB", knowing="DE")
    assert run.check()["hand_over"] == 1
    run.vote("D", FAST, COFFEE)
    run.is_refused("D votes .* no vote below a promise")


def test_a_settled_vote_is_void_after_the_handover():
    run = Run("ABC", "A")
    run.vote("A", FAST, TEA)
    run.epoch = 1
    run.promise("A", ONE, Vote(FAST, TEA))
    run.promise("B", ONE)
    run.hand_over("AB")
    run.write("A", TWO, COFFEE)
    assert run.check()["settle"] == 1


@pytest.mark.parametrize("voter", "AC")
def test_only_an_acceptor_that_missed_the_change_may_vote_in_the_old_epoch(voter):
    run = Run("ABC", "DEF")
    run.hand_over("AB")
    run.epoch = 0
    run.vote(voter, FAST, TEA)
    if voter == "C":
        run.check()
    else:
        run.is_refused("no vote below a promise")


def test_a_ballot_belongs_to_one_epoch():
    run = Run("ABC", "ABD")
    run.promise("AB", ONE)
    run.epoch = 1
    run.vote("", ONE, TEA)
    run.is_refused("ballot 1 is used in epochs 0 and 1")


def test_an_era_needs_members():
    run = Run("ABC")
    run.epoch = 1
    run.promise("A", ONE)
    run.is_refused("no members are chosen")


def test_r13_a_removed_acceptor_is_never_a_member_again():
    Run("ABC", "ABD", "ABDE").check()
    Run("ABC", "ABD", "ABCD").is_refused("C was removed, and is a member again in era 2")


def test_the_largest_clusters_and_long_duels_are_cheap_to_check():
    """Trying the subsets of thirty acceptors would never end."""
    old, new = "abcdefghijklmno", "ABCDEFGHIJKLMNO"
    run = Run(old, new, in_order=False)
    run.vote(old[:7], FAST, TEA)
    run.vote(old[7:], FAST, COFFEE)
    run.epoch = 1
    for n in range(1, 51):
        run.promise(old[:7], Ballot(n, b"x"), Vote(FAST, TEA))
        run.promise(old[7:], Ballot(n, b"x"), Vote(FAST, COFFEE))
        run.promise(new, Ballot(n, b"x"))
        run.vote("", Ballot(n, b"x"), TEA)
    run.hand_over(old)
    assert run.check()["propose"] == 50


# --- The real code ---------------------------------------------------------------------


def test_random_schedules_are_runs_of_the_spec():
    steps = [check_against_spec(seed) for seed in range(10)]
    assert {"propose_fast", "propose", "vote", "early", "hand_over"} <= {*sum(steps[1:], steps[0])}


def test_a_schedule_whose_rivals_prepare_one_number_in_two_epochs_is_a_run_of_the_spec():
    assert check_against_spec(597165800)["hand_over_nothing"]


@pytest.mark.cpu(5)
def test_every_simulation_is_checked():
    report = simulate(1, 2.0, [], brief=True)
    assert not report.violations
    assert report.steps["vote"]
