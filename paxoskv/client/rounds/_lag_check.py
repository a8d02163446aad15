"""Holds back a guess or an early Accept while the near member may lag. No rule depends on this.

A member that lags may promise for a version that the others have dropped. Only the voter can then
say that it has refused the early Accept. If the voter is silent, the outcome stays unknown. One
broken link between their regions causes both, and an idle client notices neither.

But the member notices, because it probes the others. So the client asks it, just before the Prepare
and on the same connection. If it may lag, the write waits for a quorum of promises, which shows
that the version is dropped before anything is proposed.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from paxoskv.client.links.cluster import Cluster
from paxoskv.limits import CATCH_UP_CHECK_INTERVAL
from paxoskv.paxos.messages import AcceptorId
from paxoskv.wire.messages import ASK_LAG, Lag, Since

from .call import Call


def check_lag(calls: Iterable[Call], cluster: Cluster, near: AcceptorId, voter: AcceptorId) -> None:
    """Ask the near member whether it may lag behind the voter, if one of these writes needs that.

    A speculative write always does. Any other does if the voter has not answered this client
    lately, because the member's probes are then the more recent evidence.
    """
    link = cluster.links[near]
    is_idle = cluster.links[voter].served + CATCH_UP_CHECK_INTERVAL < trio.current_time()
    at_risk = [call for call in calls if is_idle or _is_speculative(call)]
    if at_risk and link.protocol >= Since.ASK_LAG:
        check = link.ask(cluster.frame([(ASK_LAG, voter)]))
        link.forget(check.frame)  # never resend it: the next connection may speak protocol 13
        for call in at_risk:
            call.lag_check = check


def must_hold_back(call: Call) -> bool:
    """Return whether a call must not follow a guess or send an early Accept now."""
    if call.lag_check is None:
        return _is_speculative(call)  # an earlier release cannot say whether it lags
    return call.lag_check.last_reply != Lag(is_suspected=False)


def _is_speculative(call: Call) -> bool:
    """Return whether a call asks for a guess, or is an exclusive set of an unexpected version."""
    return call.begin is not None
