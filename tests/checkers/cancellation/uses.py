"""One use of each public call. Each runs on trio and on asyncio, and may run several times."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from paxoskv import Entry, LockTimeout, Put, Unavailable, VersionTaken, open_kv
from paxoskv.byhand import open_proposer
from paxoskv.paxos.messages import Proposal, ProposalId
from paxoskv.status import cluster_status
from tests.client.admin.lettered import at

TTL = 600
"""So long that nothing is freed because it expires."""

JOBS = [f"jobs/{number}" for number in range(8)]
DATA = {"k": 10, "p/a": 0, "p/b/c": 0}
BACKLOG, VERSIONS = ["p/dropped", "p/kept"], 4
MINE = 1000
"""Rivals add 1 to "k". Any other change of that key is the write under test."""

_UNKNOWN = Unavailable("", Entry("v/new", 0, 1), Proposal(ProposalId(bytes(16), 1), b"\x01"))


@dataclass
class Caller:
    """A task's state. ``inside`` and ``done`` are shared with its rivals."""

    kv: Any
    inside: list
    done: list
    sleep: Any = trio.sleep
    on_block: Any = lambda block: block
    source: Any = None
    seen: list = field(default_factory=list)

    async def hold(self, block, seconds=0.005, then=None):
        async with self.on_block(block) as held:
            assert held.key not in self.inside, "two holders"
            self.inside.append(held.key)
            try:
                await (then(held) if then else self.sleep(seconds))
            finally:
                self.inside.remove(held.key)
            if hasattr(held, "entry"):
                self.done.append(held.entry.key)

    async def read(self, new, expected):
        """Continue an iterator where it was stopped."""
        self.source = self.source or new
        while len(self.seen) < len(expected):
            item = await anext(self.source)
            self.seen.append(getattr(item, "key", item))
        assert sorted(self.seen) == expected, "an iterator has lost or repeated an item"


async def read_backlog(c, watch, prefix, first=0):
    """Continue a watch with ``every=True`` where it was stopped, until it has had all changes."""
    if c.source is None:
        c.source = watch
    keys = [key for key in BACKLOG if key.startswith(prefix)]
    wanted = [(key, ver) for key in keys for ver in range(first, VERSIONS)]
    wanted += [("p/late", 0)] * "p/late".startswith(prefix)
    while len(c.seen) < len(wanted):
        entry = await anext(c.source)
        if entry.key in {*BACKLOG, "p/late"}:
            c.seen.append((entry.key, entry.ver))
    by_key = sorted(c.seen, key=lambda each: each[0])
    assert by_key == sorted(wanted), "a watch has lost, repeated or reordered a change"


async def leave_backlog(kv):
    """Write ``VERSIONS`` versions of each key. Only the members' memory keeps most of the first."""
    for key in BACKLOG:
        for ver in range(VERSIONS - 1):
            await kv.set(key, ver, ver)
        await kv.delete(key)
    await kv.compact(BACKLOG[0])


async def count(c):
    await c.kv.update("k", lambda old: (old or 0) + 1)


async def compare_and_set(c, write, pause=0.0):
    while True:
        ver = (await c.kv.latest("k")).ver
        await c.sleep(pause)
        with suppress(VersionTaken):
            return await write(ver + 1)


async def poll(c, block, seconds=0.005):
    with suppress(LockTimeout):
        await c.hold(block, seconds)


async def fail_job(c):
    with suppress(ZeroDivisionError):
        await c.hold(c.kv.claim("jobs/", ttl=TTL, retry_delay=0.1), then=lambda _: 1 / 0)


async def count_both(c, fence=None):
    def add_one(seen):
        return {key: Put(entry.val + 1) for key, entry in seen.items()}

    await c.kv.transact(["p/a", "p/b/c"], add_one, fence=fence)


async def read_both(c, **which):
    found = await c.kv.get_many(**which)
    assert found["p/a"].val == found["p/b/c"].val, "half a transaction is shown"


async def mirror(c, key):
    c.source = c.kv.mirror("p/") if c.source is None else c.source
    async with c.source as copy:
        while key not in copy:
            await copy.wait()
        assert {*copy} >= {"p/a", "p/b/c"}


async def create(c):
    with suppress(VersionTaken):
        await c.kv.create("new", 1)


async def own_client(c, name):
    async with open_kv(at("abc"), namespace=c.kv.namespace) as kv:
        await USES[name](replace(c, kv=kv))


async def by_hand(c):
    async with open_proposer(at("abc"), "new", 0, timeout=0.5) as proposer:
        c.seen.append(None)
        await proposer.prepare(len(c.seen))
        await proposer.accept(1)


# The first word of a name is the public call.
WRITES = {
    "set": lambda c: compare_and_set(c, lambda ver: c.kv.set("k", ver, MINE)),
    "set that is not exclusive": lambda c: compare_and_set(
        c, lambda ver: c.kv.set("k", ver, MINE, exclusive=False)
    ),
    "set in a slow loop": lambda c: compare_and_set(c, lambda ver: c.kv.set("k", ver, MINE), 0.004),
    "put": lambda c: c.kv.put("k", MINE),
    "update": lambda c: c.kv.update("k", lambda old: old + MINE),
    "modify": lambda c: c.kv.modify("k", lambda old: Put(old.val + MINE)),
    "transact": lambda c: c.kv.transact(
        ["k", "p/a"], lambda seen: {"k": Put(seen["k"].val + MINE), "p/a": Put(seen["p/a"].val)}
    ),
    "add": lambda c: c.kv.add("k", MINE),
    "delete": lambda c: c.kv.delete("k"),
}
BLOCKS = {
    "lock": lambda c: c.hold(c.kv.lock("lock", ttl=TTL)),
    "lock with a short wait": lambda c: poll(c, c.kv.lock("lock", ttl=TTL, wait=0.004)),
    "lock that is taken": lambda c: poll(c, c.kv.lock("lock", ttl=TTL, wait=0.1), 0.2),
    "lock that is renewed": lambda c: c.hold(c.kv.lock("lock", ttl=3), 1.1),
    "transact with a fence": lambda c: c.hold(
        c.kv.lock("lock", ttl=TTL), then=lambda held: count_both(c, held)
    ),
    "semaphore": lambda c: c.hold(c.kv.semaphore("permits", 2, ttl=TTL)),
    "semaphore with a short wait": lambda c: poll(c, c.kv.semaphore("one", 1, ttl=TTL, wait=0.004)),
    "claim": lambda c: c.hold(c.kv.claim("jobs/", ttl=TTL)),
    "claim that fails": fail_job,
    "claim that waits": lambda c: poll(c, c.kv.claim("p/late", ttl=TTL, wait=0.3)),
    "open_kv with a lock": lambda c: own_client(c, "lock"),
    "open_kv with a taken lock": lambda c: own_client(c, "lock that is taken"),
}
KEEPS = {
    "keep": lambda c: c.hold(c.kv.keep("kept", 1, ttl=TTL)),
    "Held.set": lambda c: c.hold(c.kv.keep("kept", 1, ttl=TTL), then=lambda held: held.set(2)),
    "Held.wait_lost": lambda c: c.hold(
        c.kv.keep("kept", 1, ttl=TTL, restore=True), then=lambda held: held.wait_lost(0.01)
    ),
    "open_kv with a kept value": lambda c: own_client(c, "keep"),
}
NEW_KEY = {
    "put of a new key": lambda c: c.kv.put("new", MINE),
    "propose for a new key": lambda c: c.kv.propose("new", 0, MINE),
    "get of a new key": lambda c: c.kv.get("new"),
}
OTHERS = {
    "propose": lambda c: c.kv.propose("k", 1, DATA["k"] + 1),
    "create": create,
    "settle": lambda c: c.kv.settle(_UNKNOWN),
    "get": lambda c: c.kv.get("k"),
    "get of a version": lambda c: c.kv.get("k", 1),
    "latest": lambda c: c.kv.latest("k"),
    "get_many": lambda c: c.kv.get_many(DATA),
    "get_many of a prefix": lambda c: c.kv.get_many(prefix="p/"),
    "transact as a snapshot": lambda c: c.kv.transact(DATA, lambda _: None),
    "history": lambda c: c.kv.history("k"),
    "contenders": lambda c: c.kv.contenders("lock"),
    "scan": lambda c: c.read(c.kv.scan("jobs/"), JOBS),
    "children": lambda c: c.read(c.kv.children(""), ["jobs/", "k", "p/"]),
    "watch": lambda c: c.read(c.kv.watch("p/late"), ["p/late"]),
    "watch_prefix": lambda c: c.read(c.kv.watch_prefix("p/"), ["p/a", "p/b/c", "p/late"]),
    "mirror": lambda c: mirror(c, "p/a"),
    "Mirror.wait": lambda c: mirror(c, "p/late"),
    "delete_prefix": lambda c: c.kv.delete_prefix("p/"),
    "compact": lambda c: c.kv.compact("p/"),
    "purge": lambda c: c.kv.purge("k", enable=True),
    "members": lambda c: c.kv.members(),
    "token_base": lambda c: c.kv.token_base(),
    "change_members": lambda c: c.kv.change_members(add=at("d")),
    "cluster_status": lambda c: cluster_status(at("abc"), 0.5),
    "open_proposer": by_hand,
}
BESIDE_TRANSACTIONS = {
    "get_many beside transactions": lambda c: read_both(c, keys=DATA),
    "get_many of a prefix beside transactions": lambda c: read_both(c, prefix="p/"),
}
"""These take further passes: the cluster has had a transaction, and the rivals make more."""

WITH_BACKLOG = {
    "watch of every change": lambda c: read_backlog(
        c, c.kv.watch(BACKLOG[0], 0, every=True), BACKLOG[0], first=1
    ),
    "watch_prefix of every change": lambda c: read_backlog(
        c, c.kv.watch_prefix("p/", after={}, every=True), "p/"
    ),
}
"""These begin after :func:`leave_backlog`."""

USES = WRITES | BLOCKS | KEEPS | NEW_KEY | OTHERS | BESIDE_TRANSACTIONS | WITH_BACKLOG
WITHOUT_CLIENT = {"open_kv", "cluster_status", "open_proposer"}
"""These calls open their own connections, on trio."""


def rival_of(name):
    """Return the use with which other callers compete."""
    if name in NEW_KEY:
        return lambda c: c.kv.propose("new", 0, "rival")
    return count_both if name in BESIDE_TRANSACTIONS else BLOCKS.get(name, count)
