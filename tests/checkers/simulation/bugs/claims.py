"""Bugs in ``claim`` and its job queue."""

from __future__ import annotations

from dataclasses import replace

from paxoskv.locks.claims import _bookmark, _idle, claim, selection
from paxoskv.locks.claims._attempts import JobLock
from paxoskv.locks.claims.claim import Claim
from paxoskv.locks.claims.selection import Attempt, JobQueue

from .table import Runs, bug

CLAIMS = Runs("claims", 3.0, (), brief=False, seeds=40)

STUCK = "^the queue does not drain"
EARLY = "^a job is retried before its delay is over"


@bug(Claim, "_finish", CLAIMS, "^a job is lost")
def the_latest_version_is_deleted(right):
    async def broken(self):
        latest = await self._lock._manager.client.glance(self.namespace + self._claimed.key)
        self._claimed = replace(self._claimed, ver=latest[0])
        await right(self)

    return broken


@bug(Claim, "_page", CLAIMS, "^a finished job runs again")
def a_job_is_not_read_again_under_its_lock(right):
    async def broken(self, after, limit):
        async def listed(key):
            # A job from a bookmark is on no page.
            return pages[key] if key in pages else await Claim._latest(self, key)

        # A job may be on an earlier page. Without it, the workers would spin for the whole run.
        pages = vars(self).setdefault("_pages", {})
        page, end = await right(self, after, limit)
        pages |= page
        self._latest = listed
        return page, end

    return broken


@bug(_idle, "may_free_job", CLAIMS, STUCK)
def a_free_lock_wakes_nobody(right):
    return lambda key, value: value is not None and right(key, value)


@bug(claim, "last_attempt", CLAIMS, "^too many attempts are counted")
def attempts_outlast_a_new_version(right):
    async def broken(client, name, seen):
        job = await client.find(name.removesuffix("#lock"))
        return (await right(client, name, seen) or Attempt())._replace(ver=job.ver)

    return broken


@bug(JobQueue, "last_failure", CLAIMS, "^too many attempts are counted: the lock")
def a_client_adds_its_own_failure_to_the_count(right):
    def broken(self, key):
        ver, number, _ = right(self, key)
        return Attempt(ver, number and number + 1)

    return broken


@bug(JobLock, "delay_retry", CLAIMS, EARLY)
def a_retry_delay_is_too_short(right):
    return lambda self, seconds: right(self, seconds / 2)


@bug(selection, "_outdated_placeholder", CLAIMS, EARLY)
def a_delay_is_ended_without_a_new_version(right):
    return lambda lock, ver: right(lock, ver + 1)


@bug(selection, "_outdated_placeholder", CLAIMS, STUCK)
def a_delay_outlasts_a_new_version(right):
    return lambda lock, job: None


@bug(_bookmark, "may_free_job", CLAIMS, STUCK)
def a_bookmark_misses_a_free_lock(right):
    return lambda key, value: value is not None and right(key, value)
