"""Look-ups overtake slow fsyncs. One that says what a power cut can undo is found."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from paxoskv.member.acceptor.answers import Answers
from paxoskv.paxos.messages import Found, Vote
from paxoskv.paxos.requests import FIND, KIND
from tests.checkers.conftest import Search
from tests.paxos.breaks import Break

from .power_cuts import CUT, OVERTAKEN
from .run import simulate

MAX_SEEDS = 150


@pytest.mark.heavy
def test_the_power_fails_just_after_look_ups_have_overtaken_an_fsync() -> None:
    missing = Counter({OVERTAKEN: 20, CUT: 3, "member down": 1})
    for seed in range(20):
        report = simulate(seed, 2.0, [], "calls+fsyncs", brief=True)
        assert not report.violations
        missing -= report.outcomes
        if not missing:
            break
    assert not missing


def _votes_do_not_wait(right):
    def dispatch(self, sender, payload, number, requests, chosen):
        are_finds = all(each[KIND] == FIND for each in requests)
        answer = right(self, sender, payload, number, requests, chosen)
        seen = [type(reply.observation) for _, reply in answer.replies if type(reply) is Found]
        if are_finds and Vote in seen and not answer.deferred:
            return answer._replace(needs_sync=answer.epoch != self.durable_epoch)
        return answer

    return dispatch


def _any_epoch_is_durable(right):
    def dispatch(self, *frame):
        self.durable_epoch = self._acceptor.epoch
        return right(self, *frame)

    return dispatch


BUGS = {
    "r1 an undecided vote is reported before its fsync": (
        Break(Answers, "_dispatch", _votes_do_not_wait),
        "calls+fsyncs",
        "and shown Vote",
    ),
    "r13 a look-up is answered from an epoch that is not on disk": (
        Break(Answers, "_dispatch", _any_epoch_is_durable),
        "calls+changes+fsyncs",
        "is back in epoch",
    ),
}
"""Each bug, with the work that shows it, and words of the violation."""


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search, monkeypatch: pytest.MonkeyPatch) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 3.0, [], work, brief=True).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if words in each][:1]

    bug, work, words = BUGS[name]
    bug.apply(monkeypatch)
    search(MAX_SEEDS, find)
