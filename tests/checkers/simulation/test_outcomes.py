"""While a majority is up, writers learn their outcomes. A winner that is not true is found."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache

import pytest

from paxoskv._base.identity import ID_BYTES
from paxoskv.member.acceptor.answers import Answers
from paxoskv.member.server import _connection
from paxoskv.paxos.messages import Compacted, ProposalId
from paxoskv.paxos.proposer import Proposer
from tests.checkers.conftest import Search
from tests.paxos.breaks import Break
from tests.tiers import sample

from .observer import LOST, WON
from .outcomes import SETTLED, UNKNOWN, UNTRUE
from .run import Report, simulate
from .tables import EMPTY, FULL, TINY

MAX_SEEDS = 150


@cache
def interrupted(seed: int, table: str) -> Report:
    return simulate(seed, 6.0, work="interruptions", geography=seed % 2 == 1, table=table)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", sample(range(8), [0, 1]))
def test_each_interrupted_write_learns_its_outcome(seed: int) -> None:
    report = interrupted(seed, FULL)
    assert not report.violations
    assert report.writes


@pytest.mark.slow
def test_a_few_runs_reach_each_fault_and_each_outcome() -> None:
    missing = Counter(dict.fromkeys(("pause", "reset", "forget", WON, LOST, SETTLED), 3))
    for seed in range(30):
        report = interrupted(seed, FULL)
        assert not report.violations
        missing -= report.outcomes
        if not missing:
            break
    assert not missing


@pytest.mark.heavy
def test_an_outcome_stays_unknown_with_an_empty_table_but_not_with_a_full_one(
    search: Search,
) -> None:
    seed = search(20, lambda seed: interrupted(seed, EMPTY).violations)
    assert all(each.startswith(UNKNOWN) for each in interrupted(seed, EMPTY).violations)
    assert not interrupted(seed, FULL).violations


@pytest.mark.slow
def test_a_tiny_table_forgets_some_winners(search: Search) -> None:
    def find(seed: int) -> bool:
        tiny = interrupted(seed, TINY)
        assert all(each.startswith(UNKNOWN) for each in tiny.violations)
        knows = tiny.outcomes[WON] + tiny.outcomes[LOST]
        return bool(knows and tiny.violations and not interrupted(seed, FULL).violations)

    search(MAX_SEEDS, find)


def _votes_as_winners(right):
    def try_vote(answers, request, sender, *rest):
        if has_voted := right(answers, request, sender, *rest):
            _, key, ver, _, _, serial, *_ = request
            answers.commits.winners.add({(key, ver): (sender, serial)})
        return has_voted

    return try_vote


def _no_winner_as_a_rival(right):
    def receive(proposer, acceptor, reply, again=False):
        if type(reply) is Compacted and reply.winner is None:
            reply = reply._replace(winner=ProposalId(bytes(ID_BYTES), 1))
        return right(proposer, acceptor, reply, again)

    return receive


def _any_winner_as_the_own(right):
    def receive(proposer, acceptor, reply, again=False):
        if type(reply) is Compacted and reply.winner is not None and proposer.own is not None:
            reply = reply._replace(winner=proposer.own.id)
        return right(proposer, acceptor, reply, again)

    return receive


BUGS = {
    "r9 an entry comes from a vote": (
        Break(Answers, "_try_vote", _votes_as_winners),
        "calls+races",
        FULL,
        "as the winner",
    ),
    "r9 a missing entry rules a proposal out": (
        Break(Proposer, "receive", _no_winner_as_a_rival),
        "interruptions",
        EMPTY,
        UNTRUE,
    ),
    "r9 a rival's win is taken for the own": (
        Break(Proposer, "receive", _any_winner_as_the_own),
        "interruptions",
        FULL,
        UNTRUE,
    ),
    "an earlier protocol gets a winner": (
        Break(_connection, "without_winner", lambda _: lambda reply: reply),
        "calls+races+protocols",
        FULL,
        "has no Compacted",
    ),
}
"""Each bug, with the work and the tables that show it, and words of the violation."""


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search, monkeypatch: pytest.MonkeyPatch) -> None:
    def find(seed: int) -> list[str]:
        is_brief = words != UNTRUE  # that is checked at the end
        violations = simulate(seed, 3.0, [], work, brief=is_brief, table=table).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if words in each][:1]

    bug, work, table, words = BUGS[name]
    bug.apply(monkeypatch)
    search(MAX_SEEDS, find)
