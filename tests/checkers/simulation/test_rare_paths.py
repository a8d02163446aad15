"""The works that reach rare paths find nothing wrong there, but find what is broken on purpose."""

from __future__ import annotations

import re

import pytest

from paxoskv.client.links import pending
from paxoskv.client.links.link import Link
from paxoskv.client.rounds.call import Call
from paxoskv.client.rounds.driver import Rounds
from paxoskv.member.acceptor import answers
from paxoskv.member.server._connection import Connection
from paxoskv.paxos.proposer import Proposer
from tests.checkers.conftest import Search
from tests.paxos.breaks import Break

from .run import simulate

MAX_SEEDS = 150

WORKS = (
    "calls+parts",
    "calls+races+refusals+congestion",
    "calls+changes+protocols+lost-epochs",
    "locks+purges+leftovers",
)


@pytest.mark.heavy
@pytest.mark.cpu(5)
@pytest.mark.parametrize("work", WORKS)
def test_a_seed(work: str) -> None:
    report = simulate(12, 1.0, work=work)
    assert not report.violations
    assert report.writes


def _as_if_sent_once(right):
    return lambda self, acceptor, reply, again=False: right(self, acceptor, reply, False)


def _as_if_never_sent(right):
    return lambda self, rights, was_sent: right(self, rights, was_sent=False)


def _in_a_new_frame(_):
    def restart(rounds, round_):
        for call, request in zip(round_.calls, round_.requests, strict=True):
            if call.request is request:
                call.request = (*[*request],)
                rounds._enqueue(call)

    return restart


def _in_the_epoch_on_disk(right):
    def answer(connection, payload, empty):
        connection._epoch = connection._host.membership.epoch
        return right(connection, payload, empty)

    return answer


BUGS = {
    # No reply has the type None, so any may be deferred.
    "r7 a vote is deferred": (Break(answers, "Voted", lambda _: None), "parts", "denies its vote"),
    "r7 Compacted rules out a resent Accept": (
        Break(Proposer, "receive", _as_if_sent_once),
        "races",
        "",
    ),
    "r7 a write that was sent is denied": (
        Break(Call, "denied", _as_if_never_sent),
        "refusals",
        "",
    ),
    "r7 the calls of a refused frame are sent in a new one": (
        Break(Rounds, "_restart", _in_a_new_frame),
        "races+refusals",
        "",
    ),
    "a refused frame is resent": (
        Break(Link, "_withdraw_refused", lambda _: lambda *_: None),
        "refusals",
        "resends a frame",
    ),
    "a lost epoch is not entered again": (
        Break(Connection, "_answer", _in_the_epoch_on_disk),
        "changes+lost-epochs",
        "came before a notice",
    ),
    "an earlier protocol gets later fields": (
        Break(pending, "in_protocol", lambda _: lambda array, _: array),
        "protocols",
        "has no",
    ),
}
"""Each bug, with the work that shows it, and words of the violation."""


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search, monkeypatch: pytest.MonkeyPatch) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 5.0, work=f"calls+{work}", brief=True).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if words in each][:1]

    bug, work, words = BUGS[name]
    bug.apply(monkeypatch)
    search(MAX_SEEDS, find)
