"""Measures the links, and sends each write on the path that :mod:`.paths` chooses.

This affects only speed. If the near member has lagged for long, it knows that, and there is no
guess or early Accept after all (:mod:`._lag_check`). After a short lag, the others still remember
who has won the versions that it lacks (:mod:`.paxos.winners`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from paxoskv.client.links.cluster import Cluster
from paxoskv.paxos.messages import AcceptorId, Proposal
from paxoskv.paxos.reader import Guesser
from paxoskv.paxos.requests import ACCEPT, ACCEPT_VALUE, KIND
from paxoskv.wire.messages import Since

from ._lag_check import check_lag, must_hold_back
from .call import Call
from .paths import Costs, Path, are_unequal, choose_path, costs_of

MAX_WRITES: Final = 16
"""With more writes in progress, a client takes the fast path. Large batches are cheap there, and
would cost five times the CPU with a state machine for each call."""


class Distances:
    """Plans the calls of one client by the latencies of its links.

    Attributes:
        are_unequal: whether they differed enough to matter when the last round began.
        is_guess_trusted: whether the near member was up to date when it was last asked. If not,
            the next look-up waits for a quorum, and so finds out whether it still lags.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.are_unequal = False
        self.is_guess_trusted = True
        self._cluster = cluster
        self._near = self._voter = b""  # the first and the last member of the nearest quorum
        self._quorum_time = 0.0  # how many seconds the voter takes

    def plan(self, ready: Iterable[Call], in_progress: Collection[Call]) -> None:
        """Choose the path of the calls that are about to send their first request."""
        links = self._cluster.links.values()
        # Only the quickest answers count here: on a local network, a busy member is not distant.
        trips = [link.min_round_trip for link in links if link.min_round_trip < math.inf]
        self.are_unequal = are_unequal(trips)
        if not self.are_unequal or len([each for each in in_progress if each.writes]) > MAX_WRITES:
            return
        if (costs := self._measure()) is None:
            return
        to_check = []
        for call in ready:
            if call.request is not call.first or not call.is_uncontended:
                continue
            if call.first[KIND] == ACCEPT:
                size = len(call.first[ACCEPT_VALUE] or b"")
                call.take(choose_path(costs, size, may_be_fast=call.begin is None))
                if call.path is Path.EARLY_ACCEPT:
                    to_check.append(call)
            elif costs.is_worth_guessing:
                call.begin = partial(Guesser, call.key, self._near, partial(self._follows, call))
                to_check.append(call)
        if to_check:
            check_lag(to_check, self._cluster, self._near, self._voter)

    def _measure(self) -> Costs | None:
        """Find the nearest quorum, and return the costs. None: there is no choice of paths."""
        links, quorums = self._cluster.links, self._cluster.quorums
        members = sorted([(link.latency, each) for each, link in links.items() if link.responsive])
        times = [seconds for seconds, _ in members]
        if not 1 < quorums.quorum <= len(times) or quorums.fast_quorum > quorums.n:
            return None  # a joint epoch has no fast quorum, and not every majority is a quorum
        if times[-1] == math.inf:
            return None  # the fast path will show how far that member is
        (_, self._near), *_ = members
        self._quorum_time, self._voter = members[quorums.quorum - 1]
        can_accept_early = links[self._voter].protocol >= Since.EARLY_ACCEPT
        costs = costs_of(times, quorums, can_accept_early=can_accept_early)
        all_remember = all(links[each].protocol >= Since.WINNER for _, each in members)
        return costs if all_remember else costs._replace(guess=math.inf)

    def _follows(self, call: Call, guess: Proposal | None) -> bool:
        assert call.is_good_guess is not None
        return self.is_guess_trusted and not must_hold_back(call) and call.is_good_guess(guess)

    def early_voter(self, calls: Iterable[Call], waited: float) -> AcceptorId | None:
        """Return whom to send the early Accepts of some calls after so many seconds of phase 1.

        None: the near members may lag, or are so late that the voter's promise is the quicker way.
        """
        is_late = 2 * waited >= self._quorum_time
        return None if is_late or any(map(must_hold_back, calls)) else self._voter
