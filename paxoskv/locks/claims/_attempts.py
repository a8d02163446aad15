"""Counts the attempts at a job, in the versions of the job's lock.

The id that a claim writes into the lock ends with its :class:`Attempt`. A
release or an expiry adds only a tombstone, so the next claim finds that id in the version before,
even after a crash. It takes the lock only directly after the version that it has seen, so workers
that race never share a number.

A number is thus one more than that of an earlier holder, and cannot exceed how often the lock was
taken. If that holder's id is dropped or has no attempt, the count starts again.

With a ``retry_delay``, the release after an error hands the lock to a *placeholder*: an id with the
same attempt that belongs to no block, and whose offer has the delay as its ttl. To workers,
it is a dead holder, so the members time the delay, and no worker needs to remember it.
"""

from __future__ import annotations

import math
from contextlib import suppress

from paxoskv.client.namespace import ClientView
from paxoskv.errors import ProtocolError
from paxoskv.locks._held import TrioJob
from paxoskv.locks._lock import Contender
from paxoskv.locks._queue import new_contender
from paxoskv.locks.agents.agent import version_of
from paxoskv.paxos.messages import NO_TOP
from paxoskv.paxos.operation import VALUE, VERSION, Known, to_known, value_of
from paxoskv.paxos.purging import is_purged

from .selection import Attempt, attempt_in


class JobLock(Contender):
    """A contender that never queues. Its claim limits how long it may take."""

    handle = TrioJob
    attempt = Attempt()
    delay = math.inf  # the ttl of its placeholder, if it has one
    lacks_history = False  # whether the version of the previous holder was dropped
    seen = NO_TOP  # the version that it follows

    def follow(self, seen: Known | None, last: Attempt) -> None:
        """Make this the attempt after ``last``, the last one up to a version of the lock."""
        self.seen, self.attempt = version_of(seen), Attempt(last.ver, last.number + 1)
        self.id += self.attempt.encode()

    def delay_retry(self, seconds: float) -> None:
        """Let the release keep the job locked for so many seconds."""
        failed = self.attempt._replace(is_delayed=True)
        self.placeholder = new_contender("retry_delay", seconds) + failed.encode()
        self.delay = seconds

    def may_follow(self, latest: Known | None) -> bool:
        """Return whether no other attempt is known to have come in between."""
        # After a late lease the versions are its own, and it must go on to fail as too slow.
        return version_of(latest) <= self.seen or _is_purged(latest) or self._late_leases > 0

    async def _wait(self) -> None:
        await self._decided.wait()


async def last_attempt(client: ClientView, name: str, seen: Known | None) -> Attempt | None:
    """Return the attempt of a lock's last holder up to a version; None: it is no longer kept."""
    with suppress(ProtocolError):  # a damaged old version must not block the job
        while seen is not None and seen[VALUE] is None and not _is_purged(seen):
            found = await client.find(name, seen[VERSION])
            if found is None and seen[VERSION] > 0:
                return None
            seen = None if found is None else to_known(*found)
    return attempt_in(value_of(seen))


def _is_purged(latest: Known | None) -> bool:
    return latest is not None and is_purged(latest)
