"""Bugs in pair votes, and in when a write asks for them."""

from __future__ import annotations

from paxoskv.client import client
from paxoskv.member.acceptor import answers
from paxoskv.member.acceptor._records import RecordBuffer
from paxoskv.paxos.pairs import is_reserved
from paxoskv.paxos.prospects import Prospects
from tests.checkers.simulation.observer import NOT_IN_SPEC
from tests.checkers.simulation.pairs import RULED_OUT
from tests.support import pair_bugs
from tests.support.breaks import Break

from .table import CRASHES, FORGOTTEN, TWO_CHOSEN, Runs, add, bug

RACES = Runs("calls+races+pairs", 3.0, (), seeds=300)

FORBIDDEN_VOTE = f"{NOT_IN_SPEC}.*without phase 1, against the rule|{TWO_CHOSEN}"

for _name, _make in {
    "r4 the third member votes at the pair ballot": pair_bugs.any_member_votes,
    "r4 a pair vote follows another vote": pair_bugs.votes_again,
    "r4 a member takes the pair from its own vote": pair_bugs.ignores_the_claim,
}.items():
    add(_name, Break(answers, "pair_accept", _make), RACES, FORBIDDEN_VOTE)

add(
    "r7 one member of the pair rules a proposal out",
    Break(Prospects, "may_be_chosen", pair_bugs.needs_both_votes),
    RACES,
    RULED_OUT,
)


@bug(client, "pair_serial", RACES, "is not the previous serial")
def r4_a_set_claims_a_wrong_serial(right):
    return lambda known: right(known) + 1


@bug(RecordBuffer, "add", RACES.but(faults=CRASHES), FORGOTTEN)
def r1_a_pair_vote_is_not_journaled(right):
    return lambda self, sender, *frame: None if is_reserved(sender) else right(self, sender, *frame)
