"""The planted bugs that the check against the spec finds by itself, with the other checks off.

It finds all wrong promises, votes, proposals and quorums (R2 to R4), and most bugs of R5 and R13.
Of R1 and R8 to R10, it finds those that soon lead to a forbidden message; of R6, only the one that
takes a single vote for chosen; of R7, R11 and R12, none. The remaining bugs break what the spec
does not cover, or show too rarely for a cheap search.
"""

from __future__ import annotations

from contextlib import suppress

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.paxos import ballots
from tests.checkers.simulation.bugs.table import BUGS, Bug, Runs, find
from tests.checkers.simulation.observer import NOT_IN_SPEC, Observer
from tests.paxos import breaks as pure
from tests.paxos import schedules
from tests.paxos.rules import Violation
from tests.support import purge_bugs
from tests.support.breaks import Break, find_error, replacement

from .replay import NotInSpecError

LOW_PROMISE = "no promise below a promise"
LOW_VOTE = "no vote below a promise"
HIDDEN_VOTE = "does not report its highest vote"
WRONG_VALUE = "propose what may be chosen"
NOT_CHOSEN = "for chosen, but it is not"
NO_MAJORITY = "a majority has promised"
REUSED = "one proposal at a ballot|is used in epochs"
UNSETTLED = "their votes are settled"
RETIRED = "none of them has retired"

IN_SCHEDULES = {
    "r2 a lower ballot is promised too": LOW_PROMISE,
    "r2 a promise is forgotten": LOW_PROMISE,
    "r2 a promise does not report the vote": HIDDEN_VOTE,
    "r3 a vote without a look at the promise": LOW_VOTE,
    "r3 two proposals get a vote at one ballot": "one vote at a ballot",
    "r3 the usual vote does not look for promises": LOW_VOTE,
    "r4 nothing obliges": WRONG_VALUE,
    "r4 the lowest ballot counts": WRONG_VALUE,
    "r4 a majority is enough at ballot 0": NOT_CHOSEN,
    "r4 one implicit promise is enough": NO_MAJORITY,
    "r4 an early vote ignores an earlier vote": HIDDEN_VOTE,
    "r4 any acceptor votes early": NO_MAJORITY,
    "r4 any near promise allows an early accept": WRONG_VALUE,
    "r4 an early accept needs no quorum": NO_MAJORITY,
    "r5 the ballot of an early accept gets another proposal": REUSED,
    "r5 calls of one client use the same ballots": REUSED,
    "r5 proposals of one client have the same id": NOT_CHOSEN,
    "r5 a leap is not remembered": REUSED,
    "r6 a single vote is believed": NOT_CHOSEN,
    "r8 a commit goes by the version alone": NOT_CHOSEN,
    "r8 unusual answers to calls that left make no exception": NOT_CHOSEN,
    "r8 one vote in phase 2 is enough for a commit": NOT_CHOSEN,
    "r9 the floor is forgotten": HIDDEN_VOTE,
    "r13 1 frames of earlier epochs are answered": UNSETTLED,
    "r13 1 implicit promises outlive their epoch": REUSED,
    "r13 2 each mover insists on its own list": WRONG_VALUE,
    "r13 3 a majority of the old list is enough": NO_MAJORITY,
    "r13 3 a majority of the new list is enough": f"also an old majority|{RETIRED}",
    "r13 3 writes begin at ballot 0 in a change": REUSED,
    "r13 4 one new member learns for all": RETIRED,
    "r13 4 what has only votes is not settled": UNSETTLED,
    "r13 4 the longest page says where to go on": RETIRED,
    "r13 4 floors are not copied": RETIRED,
    "r13 5 no vote is ever void": LOW_VOTE,
    "r13 5 votes are void in the change already": HIDDEN_VOTE,
    "r13 5 all eras have the same ballot 0": HIDDEN_VOTE,
    "r13 5 votes at ballot 0 count among both lists": UNSETTLED,
}
"""For each bug, the rule of the spec that it breaks."""

IN_SIMULATIONS = [
    "r1_the_reply_comes_before_the_disk",
    "r1_a_failed_write_counts",
    "r1_rows_claim_a_record_too_many",
    "r2_a_promise_is_forgotten",
    "r2_a_promise_does_not_report_the_vote",
    "r3_a_vote_below_the_promise",
    "r3_two_proposals_get_a_vote_at_one_ballot",
    "r4_nothing_obliges",
    "r4_one_acceptor_is_a_quorum",
    "r4_one_implicit_promise_is_enough",
    "r4_a_majority_is_enough_at_ballot_0",
    "r5_a_client_keeps_its_id_when_it_starts_anew",
    "r9_the_floor_is_not_stored",
    "r9_a_dropped_version_counts_as_new",
    "r9_dead_keys_are_forgotten",
    "r10_an_acceptor_that_has_forgotten_its_journal_votes",
    "r10_an_acceptor_adopts_the_cluster_that_most_addresses_lead_to",
    "r13_2_a_change_begins_without_being_chosen",
    "r13_4_votes_are_not_settled",
    "r13_4_the_vote_log_is_ignored",
    "r13_4_a_gap_in_the_vote_log_is_ignored",
    "r13_4_floors_are_not_copied",
    "r13_4_what_newcomers_learn_is_not_durable",
    "r13_5_all_eras_share_ballot_0",
]

MAX_SCHEDULES, MAX_SIMULATIONS = 1000, 600
"""Seeds are tried from 0 on. These limits are generous, because the code changes what one does."""


def ignore(*_: object) -> None:
    """Take the place of another check."""


def pairing_wrong_replies(observe):
    """If two clients have one id, the observer may take a reply for that to another request."""

    def tolerant(*arguments):
        with suppress(AttributeError):
            observe(*arguments)

    return tolerant


@pytest.mark.search
@pytest.mark.parametrize("name", IN_SCHEDULES)
def test_a_bug_in_the_algorithm_is_found(name, monkeypatch):
    def run(seed):
        with suppress(Violation, AssertionError, ProtocolError):
            schedules.check_against_spec(seed, distant="early" in name)

    if "leap" in name:
        monkeypatch.setattr(ballots, "MAX_STEP", 1)
    monkeypatch.setattr(schedules, "check_appends", ignore)
    monkeypatch.setattr(schedules, "check_beliefs", ignore)
    monkeypatch.setattr(schedules, "check_result", ignore)
    find_error(pure.BREAKS[name], run, MAX_SCHEDULES, (NotInSpecError,), IN_SCHEDULES[name])


@pytest.mark.parametrize("name", IN_SIMULATIONS)
def test_a_bug_in_the_servers_or_clients_is_found(name, search):
    patch, runs, _ = BUGS[name]
    setup = [replacement(Observer, "violated", ignore)]  # it would end the run before the spec
    if "keeps_its_id" in name:
        setup.append(Break(Observer, "observe", pairing_wrong_replies))
    runs = runs.but(seconds=3.0, seeds=MAX_SIMULATIONS, setup=setup)
    find(Bug(patch, runs, f"^{NOT_IN_SPEC}"), search)


def test_the_use_of_a_purged_version_is_found(search):
    runs = Runs("calls+purges", 3.0, (), setup=[replacement(Observer, "violated", ignore)])
    find(Bug(purge_bugs.BUGS["version"], runs, f"^{NOT_IN_SPEC}"), search)


def test_the_listed_bugs_exist():
    assert {*IN_SCHEDULES} <= pure.BREAKS.keys()
    assert {*IN_SIMULATIONS} <= BUGS.keys()
