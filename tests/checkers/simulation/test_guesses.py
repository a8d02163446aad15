"""Runs with guesses and early Accepts reach their rare outcomes, and find what is broken there."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace

import pytest

from paxoskv.client import client
from paxoskv.client.links import pending
from paxoskv.member.acceptor import answers
from paxoskv.paxos import early_accept
from paxoskv.paxos.messages import NO_TOP, Prepare, Promise, Read, Voted
from paxoskv.paxos.prospects import Prospects
from paxoskv.paxos.requests import EARLY_ACCEPT, KIND
from tests.checkers.conftest import Search
from tests.paxos.breaks import Break

from .guesses import WRONG
from .observer import EARLY_REFUSALS, EARLY_VOTES
from .run import simulate

pytestmark = pytest.mark.slow

MAX_SEEDS = 150

OFTEN = 10

CRASHES, PARTITIONS = ("kill", "power cut"), ("one way", "partition")


def test_a_few_runs_often_reach_each_outcome() -> None:
    missing = Counter(dict.fromkeys((EARLY_VOTES, EARLY_REFUSALS, WRONG), OFTEN))
    for seed in range(20):
        report = simulate(seed, 3.0, [], "calls+races+guesses", brief=True)
        assert not report.violations
        missing -= report.outcomes
        if not missing:
            break
    assert not missing


def test_a_geography_alone_leads_to_early_accepts(search: Search) -> None:
    def find(seed: int) -> int:
        report = simulate(seed, 3.0, [], "claims", brief=True, geography=True)
        assert not report.violations
        return report.outcomes[EARLY_VOTES]

    search(20, find)


def _any_member_is_the_voter(right):
    return lambda request, acceptor, top: right(request, request.voter, top)


def _whatever_the_top(right):
    return lambda request, acceptor, top: right(request, acceptor, NO_TOP)


def _vote_as_a_promise(right):
    return lambda meant, sender: right(Prepare(*meant[:2]), sender)


def _as_a_read(right):
    return lambda meant, sender: right(Read(meant.instance), sender)


def _any_promise(_):
    return lambda reply, ver: type(reply) is Promise


def _as_if_sent_once(right):
    return lambda writer, request, acceptor, reply, _: right(
        writer, request, acceptor, reply, False
    )


def _keeping_the_ballot(right):
    def receive(writer, request, acceptor, reply, again):
        if isinstance(reply, Voted):
            return right(writer, request, acceptor, reply, again)
        return writer.receive(acceptor, reply, again)

    return receive


def _as_if_from_a_quorum(right):
    async def guess(*args, **options):
        base = await right(*args, **options)
        return base if options["needs_value"] else replace(base, source=client.Source.QUORUM)

    return guess


def _in_any_protocol(right):
    return lambda array, protocol: array if array[KIND] == EARLY_ACCEPT else right(array, protocol)


def _nothing(_):
    return lambda *_: None


def _anything(_):
    return lambda *_: True


BUGS = {
    "r1 an early vote is journaled as a Prepare": (
        Break(answers, "to_array", _vote_as_a_promise),
        "races",
        CRASHES,
        "has only",
    ),
    "r1 an early Accept is not journaled": (
        Break(answers, "to_array", _as_a_read),
        "races",
        CRASHES,
        "has only",
    ),
    "r4 any member votes early": (
        Break(answers, "meaning", _any_member_is_the_voter),
        "races",
        (),
        "is not the voter",
    ),
    "r4 the voter ignores an earlier vote": (
        Break(answers, "meaning", _whatever_the_top),
        "races",
        (),
        "",
    ),
    "r4 an early Accept ignores the vote of the near member": (
        Break(early_accept, "is_empty_promise", _any_promise),
        "races",
        (),
        "lacks empty promises",
    ),
    "r5 another proposal follows an early Accept at its ballot": (
        Break(early_accept, "receive", _keeping_the_ballot),
        "races",
        (),
        "share",
    ),
    "r6 a guess counts as verified": (
        Break(client.Client, "_guess", _as_if_from_a_quorum),
        "races+applications",
        PARTITIONS,
        "",
    ),
    "r7 an early Accept is believed to write nothing": (
        Break(Prospects, "sent_early", _nothing),
        "races",
        (),
        "",
    ),
    "r7 a reply rules out a resent early Accept": (
        Break(early_accept, "receive", _as_if_sent_once),
        "races",
        (),
        "",
    ),
    "r13 an early vote misses the vote log": (
        Break(answers.Answers, "_track_early_votes", _nothing),
        "changes+backups",
        (),
        "vote log lacks",
    ),
    "an update follows a guess of no value": (
        Break(client, "_has_value", _anything),
        "races",
        (),
        "only a guess",
    ),
    "an earlier protocol gets an early Accept": (
        Break(pending, "in_protocol", _in_any_protocol),
        "protocols",
        (),
        "has no",
    ),
}
"""Each bug, with the work and the faults that show it, and words of the violation."""


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, search: Search, monkeypatch: pytest.MonkeyPatch) -> None:
    def find(seed: int) -> list[str]:
        violations = simulate(seed, 3.0, faults, f"calls+{work}+guesses", brief=True).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        return [each for each in violations if words in each][:1]

    bug, work, faults, words = BUGS[name]
    bug.apply(monkeypatch)
    search(MAX_SEEDS, find)
