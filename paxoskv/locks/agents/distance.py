"""More time for the steps of a lock, if its members are far away.

``LOCK_ATTEMPT_TIMEOUT`` has two purposes: it detects an outage, and it ends an attempt that other
writers keep overtaking. Only the second depends on the distance. So a step may last for
``LOCK_ATTEMPT_ROUND_TRIPS``, but only while a quorum keeps answering.
"""

from __future__ import annotations

from typing import Final

import trio

from paxoskv.client.links.cluster import Cluster
from paxoskv.limits import LOCK_ATTEMPT_TIMEOUT

LOCK_ATTEMPT_ROUND_TRIPS: Final = 40
"""While a quorum answers, an attempt to take a lock may take this many round trips, if that is
longer than ``LOCK_ATTEMPT_TIMEOUT``."""


def attempt_time(cluster: Cluster) -> float:
    """Return how many seconds a step may take, judging by the members that have just answered.

    A first greeting counts as an answer from any distance: a new client has measured nothing yet.
    """
    if not cluster.links:
        return LOCK_ATTEMPT_TIMEOUT
    lately = trio.current_time() - LOCK_ATTEMPT_TIMEOUT
    round_trips = {
        acceptor: link.min_round_trip
        for acceptor, link in cluster.links.items()
        if link.up and not link.failed and max(link.served, link.up_since) > lately
    }
    if not cluster.quorums.reached(round_trips):
        return LOCK_ATTEMPT_TIMEOUT
    return max(LOCK_ATTEMPT_TIMEOUT, LOCK_ATTEMPT_ROUND_TRIPS * max(round_trips.values()))


def is_near(cluster: Cluster) -> bool:
    """Return whether the members are known to be too near for any step to get more time."""
    round_trips = [link.min_round_trip for link in cluster.links.values() if link.may_connect]
    return bool(round_trips) and LOCK_ATTEMPT_ROUND_TRIPS * max(round_trips) <= LOCK_ATTEMPT_TIMEOUT


async def wait_longer(cluster: Cluster, began: float, done: trio.Event) -> None:
    """Wait for the end of a step that has had its ``LOCK_ATTEMPT_TIMEOUT``, while it has time."""
    while not done.is_set() and trio.current_time() < (end := began + attempt_time(cluster)):
        with trio.move_on_at(min(end, trio.current_time() + LOCK_ATTEMPT_TIMEOUT / 20)):
            await done.wait()
