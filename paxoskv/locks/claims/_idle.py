"""When an idle worker searches for a job again, so that not all of them race for each.

A worker that has lost races draws a *rank*, and pauses in proportion to it before it searches. If
the feeds show meanwhile that another worker has taken the job, it goes on waiting, and has sent no
round. Each further free job lowers the rank by one, so a backlog wakes all workers.

Nobody pauses for a job that keeps failing. A worker that fails at everything wins most races, and
so has a low rank: it would use up the job's attempts while the others pause.
"""

from __future__ import annotations

import math
from typing import Final

import trio

from paxoskv.client.namespace import ClientView
from paxoskv.paxos.messages import NO_TOP

from ._bookmark import Bookmark, may_free_job
from .selection import LOCK_SUFFIX, MAX_REMEMBERED, JobQueue, attempt_in

MAX_DELAY: Final = 0.9
"""Seconds within which a worker's pause and its claim of a free job must both be over."""

MAX_UNCHECKED: Final = 5.0
"""For so many seconds, a worker believes that a job is taken: a lagging feed may be wrong."""

_CLAIM_ROUND_TRIPS: Final = 8  # from a put until the block begins
_RANK_ROUND_TRIPS: Final = 4  # from one worker's waking until the others see its lock
_LATENCY: Final = 0.001  # seconds that a round takes beyond its round trip, for scheduling


async def wait_for_job(client: ClientView, bookmark: Bookmark, queue: JobQueue) -> None:
    """Wait until a job may have become free, and the workers of lower ranks have left it so.

    Every chosen version enters the feeds of a quorum. A feed that is new to the bookmark first
    reports a gap, so a search covers whatever came before. Unlike a prefix watch, the feeds also
    show a lock that was taken and released between two looks.
    """
    changes, rank = _Changes(), queue.draw_rank()
    with trio.CancelScope() as waiting:
        while trio.current_time() < waiting.deadline and len(changes.versions) < MAX_REMEMBERED:
            is_pausing = bool(changes.free)
            for _, _, items in (await bookmark.follow(client)).values():
                if items is None:
                    return
                for key, ver, proposal in items:
                    changes.add(key, ver, proposal.value)
                    if _has_failed(key, proposal.value):
                        queue.failing.append((key, ver))
                    elif changes.free and (key, ver - 1) in queue.failing:
                        return
            if is_pausing and not changes.free:
                queue.on_avoided_race()
            round_trip = client.latency.write_round_trip + _LATENCY
            pause = (rank + 1 - len(changes.free)) * _RANK_ROUND_TRIPS * round_trip
            pause = min(pause, MAX_DELAY - _CLAIM_ROUND_TRIPS * round_trip)
            waiting.deadline = min(changes.free_since + pause, changes.since + MAX_UNCHECKED)


class _Changes:
    """What the feeds have reported during one wait, in any order and up to once for each member.

    Attributes:
        versions: the highest version of each key.
        free: the jobs that seem free.
        free_since: since when there have been any.
        since: when the first change came that may have freed a job.
    """

    def __init__(self) -> None:
        self.versions: dict[str, int] = {}
        self.free: set[str] = set()
        self.free_since = self.since = math.inf
        self._taken: set[str] = set()  # the keys of held locks, and of deleted jobs

    def add(self, key: str, ver: int, value: bytes | None) -> None:
        """Record a version of a job or of its lock."""
        if ver <= self.versions.get(key, NO_TOP):
            return
        self.versions[key], job, now = ver, key.removesuffix(LOCK_SUFFIX), trio.current_time()
        if may_free_job(key, value):
            self.since = min(self.since, now)
            self._taken.discard(key)
        else:
            self._taken.add(key)
        if value is not None and key not in self._taken:
            job = key  # even if it has the name of a lock
        if self._taken.isdisjoint((job, job + LOCK_SUFFIX)):
            self.free.add(job)
        else:
            self.free.discard(job)
        self.free_since = min(self.free_since, now) if self.free else math.inf


def _has_failed(key: str, value: bytes | None) -> bool:
    """Return whether a change is to the lock of a job that has failed before."""
    attempt = attempt_in(value if key.endswith(LOCK_SUFFIX) else None)
    return attempt.is_delayed or attempt.number > 1
