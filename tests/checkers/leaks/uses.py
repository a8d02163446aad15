"""One use of each call in ``CALLS``, and of what blocks offer. Each works with any client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import partial

from paxoskv import PaxosKVError, Put
from tests.bridge.apis import result, using
from tests.support.calls import CALLS, start

TTL = 600
"""So long that nothing is freed because it expires."""

TAKEN = "taken"
"""The name of a lock that another client must hold."""


async def _finish(started, inside=lambda _: None) -> None:
    """Await a call, run a function in a block, or take the first item of an iterator."""
    if hasattr(started, "__aenter__") or hasattr(started, "__enter__"):
        async with using(started) as entered:
            await result(inside(entered))
    elif isinstance(started, AsyncIterator):
        await anext(started, None)
    elif isinstance(started, Iterator):
        next(started, None)
    else:
        await result(started)


async def _call(name, kv) -> None:
    await _finish(start(name, kv))


def _fail(_) -> None:
    raise PaxosKVError("the work has failed")


async def _with_value(name, kv) -> None:
    """Make a call that would wait for ever without a key."""
    await result(kv.put("k", 1))
    await _call(name, kv)


async def _with_backlog(kv, watch) -> None:
    """Take the first of two changes, so that the watch ends with the second in its queue."""
    before = await result(kv.put("k", 0))
    for val in 1, 2:
        await result(kv.put("k", val))
    await _finish(watch(before.ver))


async def _fail_job(kv) -> None:
    """Fail a job. It is a new one each time, because the backoff of one job would grow."""
    try:
        await result(kv.put("jobs/1", 1))
        await _finish(kv.claim("jobs/", ttl=TTL, wait=0), _fail)
    finally:
        await result(kv.delete("jobs/1"))


async def _write_both(kv, fence=None) -> None:
    await result(kv.transact([], lambda _: {"k": Put(1), "l": Put(1)}, fence=fence))


USES = (
    {name: partial(_call, name) for name in CALLS}
    | {name: partial(_with_value, name) for name in ("watch", "watch_prefix", "claim")}
    | {
        "claim without a job": lambda kv: _finish(kv.claim("jobs/", ttl=TTL, wait=0.001)),
        "claim that fails": _fail_job,
        "lock that fails": lambda kv: _finish(kv.lock("lock", ttl=TTL), _fail),
        "lock that is taken": lambda kv: _finish(kv.lock(TAKEN, ttl=TTL, wait=0.001)),
        "get_many without a prefix": lambda kv: _finish(kv.get_many(["k", "l"])),
        "transact that writes": _write_both,
        "transact with a fence": lambda kv: _finish(
            kv.lock("lock", ttl=TTL), lambda held: _write_both(kv, held)
        ),
        "watch of every change": lambda kv: _with_backlog(
            kv, lambda ver: kv.watch("k", ver, every=True)
        ),
        "watch_prefix of every change": lambda kv: _with_backlog(
            kv, lambda ver: kv.watch_prefix("k", after={"k": ver}, every=True)
        ),
        "Held.set": lambda kv: _finish(kv.keep("kept", 1, ttl=TTL), lambda held: held.set(2)),
        "Mirror.wait": lambda kv: _finish(kv.mirror("k"), lambda copy: copy.wait(0.001)),
    }
)
