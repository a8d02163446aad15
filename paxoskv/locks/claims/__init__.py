"""The job queue of ``kv.claim()``. No other module of ``locks`` depends on it.

Read the modules in this order:

- :mod:`.claim`: holds a job under its lock. Its order of steps alone keeps jobs from being lost
- :mod:`._attempts`: counts a job's attempts
- :mod:`.selection`: chooses the next job
- :mod:`._idle`: lets few idle workers race for a job
- :mod:`._bookmark`: lets a claim skip the jobs in their retry delay
"""
