"""Writes that guess and send early Accepts, whatever the distances.

The real planner does so only in some geographies, for quiet keys, with the nearest members. It
claims to affect only speed, so this one draws all that it decides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any

import trio

from bench.harness.simulated import replaced
from paxoskv.client._append import Append, Predecessor, Source
from paxoskv.client.rounds._distances import Distances
from paxoskv.client.rounds._lag_check import check_lag, must_hold_back
from paxoskv.client.rounds.call import Call
from paxoskv.client.rounds.driver import Rounds
from paxoskv.client.rounds.paths import Path
from paxoskv.member.acceptor.answers import Answer, Answers
from paxoskv.paxos.eras import is_change
from paxoskv.paxos.messages import AcceptorId, Instance, Voted
from paxoskv.paxos.operation import VALUE, VERSION, Known, next_version
from paxoskv.paxos.reader import Guesser
from paxoskv.paxos.requests import ACCEPT, EARLY_ACCEPT, KIND

from .cluster import Cluster
from .network import Network
from .observer import Observer

GUESSED, WRONG = "guesses", "wrong guesses"
"""What :func:`watching_guesses` counts."""

PAUSE = 0.1
"""For how many seconds, on average, some writers pause after a guess, so that it is outdated."""


@contextmanager
def planned_at_random(rng: Random, seconds: float) -> Iterator[None]:
    """Let chance plan the writes for so many seconds, and evict the keys that they append to."""
    evicted = rng.choice((0.3, 1.0))
    plan, early_voter = Distances.plan, Distances.early_voter
    begin, append, guess = Rounds.__init__, Append.run, Append._guess

    def is_over() -> bool:
        return trio.current_time() >= seconds  # the shares of a busy key are measured afterwards

    def draw_plan(self: Distances, ready: Iterable[Call], in_progress: Collection[Call]) -> None:
        if is_over():
            plan(self, ready, in_progress)
            return
        self.are_unequal = True
        for call in ready:
            if call.request is not call.first:
                continue
            if call.first[KIND] == ACCEPT:
                call.may_accept_early = rng.random() < 0.9  # even if the path turns out to be fast
                call.path = Path.TWO_PHASES if rng.random() < 0.7 else Path.FAST
                is_slow = call.path is not Path.FAST or call.begin
                if is_slow and (members := [*self._cluster.links]):
                    check_lag([call], self._cluster, rng.choice(members), rng.choice(members))
            elif call.is_good_guess is not None and (members := [*self._cluster.links]):
                is_good = call.is_good_guess if rng.random() < 0.9 else lambda _: False
                call.begin = partial(Guesser, call.key, rng.choice(members), is_good)

    def draw_voter(self: Distances, calls: Iterable[Call], waited: float) -> AcceptorId | None:
        if is_over():
            return early_voter(self, calls, waited)
        if any(map(must_hold_back, calls)) and rng.random() < 0.2:  # no rule may depend on it
            return None
        return rng.choice([*self._cluster.links])

    def also_without_turns(*args: Any, fast: bool, by_distance: bool = False) -> None:
        begin(*args, fast=fast, by_distance=by_distance or (fast and not is_over()))

    async def evict(self: Append) -> Known | None:
        if not is_over() and rng.random() < evicted:
            self.client.contention.cache._young.pop(self.write.key, None)
            self.client.contention.cache._old.pop(self.write.key, None)
        return await append(self)

    async def guess_and_pause(*args: Any, **options: Any) -> Any:
        base = await guess(*args, **options)
        if base.source is Source.GUESS and not is_over() and rng.random() < 0.3:
            await trio.sleep(rng.expovariate(1 / PAUSE))
        return base

    with (
        replaced(Distances, "plan", draw_plan),
        replaced(Distances, "early_voter", draw_voter),
        replaced(Rounds, "__init__", also_without_turns),
        replaced(Append, "run", evict),
        replaced(Append, "_guess", guess_and_pause),
    ):
        yield


async def lose_early_votes(
    rng: Random, cluster: Cluster, network: Network, observer: Observer, seconds: float
) -> None:
    """For so many seconds, let some clients miss the answers to an early Accept, and resend it.

    Meanwhile, the call may time out, or others may finish the write and drop its version.
    """

    async def cut_off(host: str, voter: AcceptorId) -> None:
        paths = [(name, host) for name in cluster.machines]
        try:
            for path in paths:
                network.block(*path)
            await trio.sleep(rng.choice((0.1, 1.0)) * rng.random())
            voters = [each.name for each in cluster.members if each.identity.acceptor == voter]
            for stream in network.streams():
                if stream.host == host and stream.peer_host in voters:
                    stream.break_off()
                    stream.lose()
            for name in voters:  # the voter's second answer is the first to arrive
                network.unblock(name, host)
            await trio.sleep(rng.random())
        finally:
            for path in paths:
                network.unblock(*path)

    def on_early_accept(host: str, voter: AcceptorId) -> None:
        if trio.current_time() < seconds and rng.random() < share:
            nursery.start_soon(cut_off, host, voter)

    share = rng.choice((0.0, 0.1, 0.5))
    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = seconds
        with replaced(observer, "on_early_accept", on_early_accept):
            await trio.sleep_forever()


@contextmanager
def watching_guesses(observer: Observer, counts: Counter[str]) -> Iterator[None]:
    """Count what becomes of guesses, and check two rules whose breach would hardly ever show.

    No guess tells a user's function that a key has no value. An early vote is in the vote log,
    although the Accept that follows would nearly always put it there.
    """
    dispatch = Answers._dispatch
    guess, next_value = Append._guess, Append._next_value

    async def counted_guess(self: Append, known: Known | None) -> Any:
        base = await guess(self, known)
        if base.source is Source.GUESS:
            counts[GUESSED] += 1
            following = Instance(self.write.key, next_version(base.known))
            counts[WRONG] += following in observer.chosen
        return base

    def checked(self: Append, base: Predecessor) -> Any:
        known, write = base.known, self.write
        has_value = known is not None and known[VALUE] is not None
        if write.name in {"update", "modify"} and not (has_value or base.source is Source.QUORUM):
            cached = self.client.contention.cache.peek(write.key)
            if known is None or cached is None or cached[VERSION] < known[VERSION]:
                observer.violated(f"only a guess says that {write.key!r} has no value")
        return next_value(self, base)

    def logged(self: Answers, *frame: Any) -> Answer:
        log, (*_, requests, _) = self._handlers.vote_log, frame
        answer = dispatch(self, *frame)
        if log is not None and not is_change(answer.epoch):
            for request in (requests[at] for at, reply in answer.replies if type(reply) is Voted):
                if request[KIND] == EARLY_ACCEPT and Instance(*request[1:3]) not in log._keys:
                    observer.violated("the vote log lacks an early vote", Instance(*request[1:3]))
        return answer

    with (
        replaced(Answers, "_dispatch", logged),
        replaced(Append, "_guess", counted_guess),
        replaced(Append, "_next_value", checked),
    ):
        yield
