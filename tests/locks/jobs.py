"""Steps that the tests of job queues take."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial

import pytest
import trio

from paxoskv import LockTimeout, open_kv
from paxoskv.client.links._connection import ClientConnection
from tests.checkers.chaos.claims import placeholder
from tests.client.steps import addresses
from tests.client.together import together


class BrokenJobError(Exception):
    pass


@asynccontextmanager
async def metered(members):
    """Yield a new client, and a list of the sizes of all that it receives."""

    def counted(self, data):
        own.get([]).append(len(data))
        right(self, data)

    own, sizes, right = ContextVar("sizes"), [], ClientConnection._on_replies
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientConnection, "_on_replies", counted)
        token = own.set(sizes)
        async with open_kv(addresses(members)) as kv:
            await kv.get("connect")
            own.reset(token)
            yield kv, sizes


async def fill(kv, n, val=None):
    await together(*[partial(kv.put, f"jobs/{i:05}", val or i) for i in range(n)])


async def delay(kv, keys):
    """Put jobs that are in a long retry delay. Each has its key as its value."""

    async def put(key):
        await kv.put(f"{key}#lock", placeholder(), ttl=600)
        await kv.put(key, key)

    await together(*[partial(put, key) for key in keys])


async def take(kv, work=0, fails=lambda val: False, **options):
    """Do one job, and return its value."""
    with suppress(BrokenJobError):
        async with kv.claim("jobs/", **options) as job:
            await trio.sleep(work)
            if fails(job.entry.val):
                raise BrokenJobError
    return job.entry.val


async def drain(kv, work=0):
    done = []
    with suppress(LockTimeout):
        while True:
            done.append(await take(kv, work, wait=0))
    return done


async def left(kv):
    return [entry.key async for entry in kv.scan()]


async def fail(kv, **options):
    """Fail at a job, and return its attempts."""
    with suppress(BrokenJobError):
        async with kv.claim("jobs/", **options) as job:
            raise BrokenJobError
    return job.attempts


async def fail_elsewhere(members, **options):
    async with open_kv(addresses(members)) as worker:
        return await fail(worker, **options)
