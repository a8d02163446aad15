"""Writes that ask the pair: a member is down, or the clients leave out any member.

A real client asks a pair only if it misses the third member, which then seldom takes part in a
race. That choice claims to affect only speed, so in most runs chance makes it too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

import trio

from bench.harness.simulated import replaced
from paxoskv.client.rounds import driver
from paxoskv.client.rounds._pairing import Pairing
from paxoskv.client.rounds.call import Call
from paxoskv.paxos.messages import AcceptorId, Instance, ProposalId
from paxoskv.paxos.operation import PROPOSER, SERIAL
from paxoskv.paxos.pairs import THREE
from paxoskv.paxos.proposer import Proposer

from .contention import NEARBY
from .machines import Machine
from .network import Network
from .observer import Observer

SIZES = (THREE,)

DOWN, DISTANT, PRESENT = "down", "distant", "present"
"""What the third member may be at first."""

DISTANCES = 0.03, 0.08
"""Seconds one way to a distant member."""

PAIR_VOTES = "pair votes"

RULED_OUT = "a proposal is ruled out, although it has a pair vote"


def won_by_pair(call: str) -> str:
    """Return the name under which the calls are counted whose pair has chosen their proposal."""
    return f"{call} chosen by a pair"


def set_apart(rng: Random, machines: list[Machine], network: Network) -> Machine | None:
    """Make one member distant from all clients, or return one that must not start, or do neither.

    The network gets no spikes, because writers would then seldom queue in good order.
    """
    network.fair = network.weather = NEARBY
    network.distances.clear()
    third, state = rng.choice(machines), rng.choice((DOWN, DISTANT, PRESENT))
    network.trace.note(third.name, "is at first", state)
    if state == DISTANT:
        network.distances[third.name] = rng.choice(DISTANCES)
    return third if state == DOWN else None


@contextmanager
def left_out_at_random(rng: Random, seconds: float) -> Iterator[None]:
    """For so many seconds, let clients that miss nobody ask most pairs, and name any others."""
    missed, third_for = Pairing._missed, Pairing.third_for
    claimed = 0

    def noting_the_claim(self: Pairing, call: Call, *args: Any) -> Any:
        nonlocal claimed
        claimed = call.after
        return third_for(self, call, *args)

    def draw(self: Pairing) -> int | None:
        left_out = missed(self)
        if trio.current_time() >= seconds or (left_out is not None and rng.random() < 0.9):
            return left_out
        return claimed % THREE if claimed and rng.random() < 0.8 else rng.randrange(THREE)

    def uses_pairs(self: driver.Rounds) -> bool:
        return self._fast_allowed and (not self.fast_path or trio.current_time() < seconds)

    with (
        replaced(Pairing, "_missed", draw),
        replaced(Pairing, "third_for", noting_the_claim),
        patch.object(driver.Rounds, "uses_pairs", property(uses_pairs, _ignore), create=True),
    ):
        yield


def _ignore(*_: object) -> None:
    pass


@contextmanager
def watching_pairs(observer: Observer, counts: Counter[str]) -> Iterator[None]:
    """Count what the pairs choose, and check a rule whose breach would hardly ever show.

    A writer never rules out a proposal that has a pair vote. That would do harm only if the call
    ended just then, and another client adopted the vote.
    """
    ask_pair, receive = driver.ask_pair, Proposer.receive
    calls: dict[ProposalId, str] = {}
    ruled_out: dict[tuple[Instance, ProposalId], None] = {}

    def noted(call: Call, after: int, third: AcceptorId) -> None:
        calls[ProposalId(call.known[PROPOSER], call.known[SERIAL])] = call.name
        ask_pair(call, after, third)

    def checked(self: Proposer, *reply: Any, **options: Any) -> Any:
        outcome = receive(self, *reply, **options)
        if self.prospects.third and self.maybe is None and not self.prospects.is_beaten:
            ruled_out[self.instance, self.own.id] = None
        return outcome

    with replaced(driver, "ask_pair", noted), replaced(Proposer, "receive", checked):
        yield
    counts[PAIR_VOTES] = len(observer.pair_votes)
    ballots = {(instance, id_): ballot for _, instance, id_, ballot in observer.pair_votes}
    for instance, chosen in observer.chosen.items():
        if ballots.get((instance, chosen.proposal.id)) == chosen.ballot:
            counts[won_by_pair(calls[chosen.proposal.id])] += 1
    for instance, id_ in filter(ballots.__contains__, ruled_out):
        observer.violations.append(f"{RULED_OUT}: {id_} for {instance}")
