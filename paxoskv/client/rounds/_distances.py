"""Chooses how a write proceeds if the members are at unequal distances. This affects only speed.

No durable write is quicker than one round trip to the nearest quorum. The fast path takes longer if
it waits for a distant member, and so does a look-up before the write. With round trips of 1, 13 and
29 ms, a write has these ways, and takes the quickest:

    the fast path                                          29 ms
    the two phases                                    13 + 13 ms
    an early Accept (:mod:`.paxos.early_accept`)   1 + 13 + 1 ms

The look-up may end with the near member's reply, after 1 ms instead of 13. That *guess* is as good
as a cached version: the write verifies either (rule R7). If the member has lagged for long, it
knows that, and there is no guess (:mod:`._lag_check`). After a short lag, the others still remember
who has won the versions that it lacks (:mod:`.paxos.winners`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from paxoskv.client.links.cluster import Cluster
from paxoskv.limits import KIB, LATE
from paxoskv.paxos.messages import AcceptorId, Proposal
from paxoskv.paxos.reader import Guesser
from paxoskv.paxos.requests import ACCEPT, KIND
from paxoskv.wire.messages import Since

from ._lag_check import check_lag, must_hold_back
from .call import Call

MIN_GAIN: Final = LATE
"""How many seconds another way must save. None saves that much on a local network."""

MAX_WRITES: Final = 16
"""With more writes in progress, a client takes the fast path. Large batches are cheap there, and
would cost five times the CPU with a state machine for each call."""

MAX_EARLY_BYTES: Final = 16 * KIB
"""An early Accept sends its value twice. With a larger one, that may cost more than it saves."""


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
        self._voter: AcceptorId | None = None  # the last member of the nearest quorum
        self._quorum_time = 0.0  # how many seconds that member takes

    def plan(self, ready: Iterable[Call], in_progress: Collection[Call]) -> None:
        """Choose the way of the calls that are about to send their first request."""
        links, quorums = self._cluster.links, self._cluster.quorums
        trips = [link.min_round_trip for link in links.values()]
        trips = [each for each in trips if each < math.inf]
        # Only the quickest answers count here: on a local network, a busy member is not distant.
        self.are_unequal = bool(trips) and min(trips) + MIN_GAIN < max(trips)
        if not self.are_unequal or len([each for each in in_progress if each.writes]) > MAX_WRITES:
            return
        members = sorted([(link.latency, each) for each, link in links.items() if link.responsive])
        times = [seconds for seconds, _ in members]
        if not 1 < quorums.quorum <= len(times) or quorums.fast_quorum > quorums.n:
            return  # a joint epoch has no fast quorum, and not every majority is a quorum there
        if times[-1] == math.inf:
            return  # the fast path will show how far that member is
        self._quorum_time, self._voter = members[quorums.quorum - 1]
        fast = times[quorums.fast_quorum - 1] if quorums.fast_quorum <= len(times) else math.inf
        classic = early = 2 * self._quorum_time
        # The promise of another member at the voter's distance could end phase 1 first.
        is_alone = min(times[quorums.quorum :], default=math.inf) > self._quorum_time + MIN_GAIN
        if is_alone and links[self._voter].protocol >= Since.EARLY_ACCEPT:
            early = min(early, self._quorum_time + 2 * times[quorums.quorum - 2])
        all_remember = all(links[each].protocol >= Since.WINNER for _, each in members)
        may_guess = all_remember and times[0] + MIN_GAIN < self._quorum_time
        near, to_check = members[0][1], []
        for call in ready:
            if call.request is not call.first or not call.is_uncontended:
                continue
            if call.first[KIND] == ACCEPT:
                is_small = len(call.first[6] or b"") <= MAX_EARLY_BYTES
                phases = early if is_small else classic
                call.may_accept_early = phases + MIN_GAIN < classic
                call.skips_fast_path = phases + MIN_GAIN < fast
                if call.may_accept_early and (call.skips_fast_path or call.begin is not None):
                    to_check.append(call)
            elif call.is_good_guess is not None and may_guess:
                call.begin = partial(Guesser, call.key, near, partial(self._follows, call))
                to_check.append(call)
        if to_check:
            check_lag(to_check, self._cluster, near, self._voter)

    def _follows(self, call: Call, guess: Proposal | None) -> bool:
        assert call.is_good_guess is not None
        return self.is_guess_trusted and not must_hold_back(call) and call.is_good_guess(guess)

    def early_voter(self, calls: Iterable[Call], waited: float) -> AcceptorId | None:
        """Return whom to send the early Accepts of some calls after so many seconds of phase 1.

        None: the near members may lag, or are so late that the voter's promise is the quicker way.
        """
        is_late = 2 * waited >= self._quorum_time
        return None if is_late or any(map(must_hold_back, calls)) else self._voter
