"""Clients pass a turn on by Await while things fail, and a wrong Await is found."""

from __future__ import annotations

import re

import pytest
import trio

from paxoskv.limits import MAX_TURN_TIME
from paxoskv.member.server._connection import Connection
from tests.checkers.conftest import Search
from tests.paxos.breaks import Break
from tests.tiers import sample

from .run import simulate

MAX_SEEDS = 150

ALL_FEATURES = "calls+changes+backups+applications+rights+purges+standbys"


@pytest.mark.heavy
@pytest.mark.cpu(5)
@pytest.mark.parametrize("work", sample(["calls+standbys", ALL_FEATURES], ["calls+standbys"]))
def test_standbys_hear_votes_while_things_fail(work: str) -> None:
    for seed in range(MAX_SEEDS):
        report = simulate(seed, 3.0, work=work, brief=True)
        assert not report.violations
        if report.outcomes["awaited votes"] >= 10:
            return
    pytest.fail("hardly any Await was answered with a vote")


async def _until_voted(connection, instance):
    """Wait for a vote as a Watch would: in whichever epoch it comes."""
    host = connection._host
    with trio.move_on_after(MAX_TURN_TIME):
        while host.top(instance.key) < instance.ver:
            await host.writer_queues.awaits.wait(instance)


def _without_the_fsync(_):
    async def answer_await(self, answer, instance):
        await _until_voted(self, instance)
        reply = bytearray().join(self._host.pieces(answer, self._client))
        await self._send(reply, needs_sync=False)

    return answer_await


def _in_any_epoch(right):
    async def answer_await(self, answer, instance):
        await _until_voted(self, instance)
        await right(self, answer._replace(epoch=self._host.acceptor.epoch), instance)

    return answer_await


def violations(seed: int, faults: list[str], work: str, pattern: str) -> list[str]:
    found = simulate(seed, 3.0, faults, work, brief=True).violations
    assert not re.search("(Type|Attribute|Value)Error", str(found)), "it is out of date"
    return [each for each in found if re.search(pattern, each)]


@pytest.mark.slow
def test_r1_an_await_that_is_answered_without_the_fsync_is_found(
    search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    Break(Connection, "_answer_await", _without_the_fsync).apply(monkeypatch)
    faults = ["kill", "power cut", "slow disk"]
    search(MAX_SEEDS, lambda seed: violations(seed, faults, "calls+standbys", "has only"))


@pytest.mark.slow
def test_r13_an_await_that_is_answered_after_its_epoch_is_found(
    search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    Break(Connection, "_answer_await", _in_any_epoch).apply(monkeypatch)
    wrong = "with a later vote|a vote that nobody has asked for"
    search(MAX_SEEDS, lambda seed: violations(seed, [], "calls+changes+standbys", wrong))
