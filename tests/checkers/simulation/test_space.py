"""Members run short of disk space, and a call that is refused for it must have written nothing."""

from __future__ import annotations

import pytest

from paxoskv import NoSpace
from paxoskv.client._space import may_lack_space
from paxoskv.client.rounds.call import Call
from paxoskv.client.rounds.driver import Rounds
from paxoskv.paxos.requests import ACCEPT, KIND
from tests.checkers.conftest import Search

from .run import simulate

FAULTS = ["short of space"]


@pytest.mark.slow
def test_some_seeds() -> None:
    assert not [each for seed in range(4) for each in simulate(seed, 3.0, FAULTS).violations]


@pytest.mark.slow
def test_r7_a_refusal_after_the_proposal_is_found(
    monkeypatch: pytest.MonkeyPatch, search: Search
) -> None:
    perform = Rounds.perform

    async def refuse_late(rounds: Rounds, call: Call) -> object:
        done = await perform(rounds, call)
        if call.first[KIND] == ACCEPT and may_lack_space(rounds._cluster):
            raise NoSpace("too late")
        return done

    monkeypatch.setattr(Rounds, "perform", refuse_late)
    search(60, lambda seed: simulate(seed, 3.0, FAULTS).findings)
