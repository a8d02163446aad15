"""The job queue of ``kv.claim()``. No other module of ``locks`` depends on it.

Workers prefer other jobs to one that has failed. A client's first claim is the exception, because
workers that do only one job would otherwise never retry. Each worker counts a backoff from when it
learns of the failure. The worker at which the job has failed lets idle ones go first, unless they
are much farther away.

Idle workers pause briefly, so that few race for each job; a new job waits at most a second for
that. Once a client has listed many jobs in their retry delay, its claims skip them. But a claim
whose ``wait`` is over lists them again, so that it misses no job.

If a worker finds over 16 free jobs, and all of them have failed, it retries those for a while
without another listing. Only then may a new job start later: by at most a second for each 100 of
them. As always, a job that has begun by then finishes first.

Read the modules in this order:

- :mod:`.claim`: holds a job under its lock. Its order of steps alone keeps jobs from being lost
- :mod:`._attempts`: counts a job's attempts
- :mod:`.selection`: chooses the next job
- :mod:`._idle`: lets few idle workers race for a job
- :mod:`._bookmark`: lets a claim skip the jobs in their retry delay
"""
