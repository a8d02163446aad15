"""The model finds each bug in the pair vote, and in what writers make of it."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import pytest

from paxoskv.paxos import pairs, proposer
from paxoskv.paxos.messages import FAST, Ballot, Vote
from paxoskv.paxos.prospects import Prospects
from tests.support import pair_bugs
from tests.support.breaks import Break
from tests.tiers import sample

from .configs import LARGE, SMALL
from .explore import explore

RACE: Final = "a set after a race for the pair"
TWO: Final = "two proposals are chosen"

_in_the_rule = partial(Break, pairs, "pair_accept")


def _above_all_clients(right: Any) -> Any:
    return lambda *args: Ballot(right(*args).n, b"\xff" * 8 + right(*args).proposer[8:])


def _at_the_pair_ballot(right: Any) -> Any:
    def broken(self: proposer.Proposer, acceptor: bytes, vote: Vote | None) -> None:
        if vote and vote.ballot == FAST and self.prospects.third:
            vote = vote._replace(ballot=pairs.pair_ballot(self.quorums.epoch, vote.proposal.id))
        right(self, acceptor, vote)

    return broken


BUGS: Final = {
    "r4 the third member votes": (_in_the_rule(pair_bugs.any_member_votes), RACE, TWO),
    "r4 a pair vote follows another vote": (
        _in_the_rule(pair_bugs.votes_again),
        "a set after a race between the pair and ballot 0",
        TWO,
    ),
    "r4 a member trusts only its own record": (
        _in_the_rule(pair_bugs.ignores_the_claim),
        "a set after a race for the pair, beside a vote that has lost",
        TWO,
    ),
    "r4 a pair ballot is above that of a client": (
        Break(pairs, "pair_ballot", _above_all_clients),
        RACE,
        TWO,
    ),
    "r6 a vote at ballot 0 counts as a pair vote": (
        Break(proposer.Proposer, "_record_vote", _at_the_pair_ballot),
        "a set for the pair beside a fast one",
        "returned what is not chosen",
    ),
    "r7 one member of the pair rules a proposal out": (
        Break(Prospects, "may_be_chosen", pair_bugs.needs_both_votes),
        "an exclusive set for the pair below a later version, and a get",
        "said that nothing was written, and it was",
    ),
}
"""For each bug, its patch, a system that finds it, and what goes wrong there."""


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(BUGS, ["r4 the third member votes"], rest="release"))
def test_a_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    patch, system, wrong = BUGS[name]
    patch.apply(monkeypatch)
    assert wrong in str(explore({**SMALL, **LARGE}[system]).violation)
