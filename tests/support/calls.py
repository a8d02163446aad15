"""One use of each public call of the trio client, found by introspection.

Tests of all calls derive their cases from ``CALLS``, and name their exceptions. So a new call is
included by itself. If it has a new kind of parameter, add a value to ``ARGUMENTS``.
"""

from __future__ import annotations

import inspect
from functools import partial

from paxoskv import KV, Entry, Unavailable
from paxoskv.paxos.messages import Proposal, ProposalId

VIEWS = {"namespaced", "with_timeout"}

ARGUMENTS = {"ver": 0, "val": 1, "n": 2, "function": lambda _: None}


async def enter(block):
    async with block:
        pass


def start(name, kv, key="k", **given):
    """Call a method on a key or prefix, with the given arguments and any others that it needs."""
    method = getattr(kv, name)
    maybe = Entry(kv.namespace + key, 9, 1)  # a version whose outcome no client has cached
    error = Unavailable("", maybe, Proposal(ProposalId(bytes(16), 1), b"\x01"))
    about = {"key": key, "keys": [key], "name": key, "prefix": key, "error": error}
    if name == "update":  # its function must return a value
        given.setdefault("function", lambda _: 1)
    for each in inspect.signature(method).parameters.values():
        if each.default is each.empty or each.name in about:
            given.setdefault(each.name, (ARGUMENTS | about)[each.name])
    return method(**given)


async def finish(started):
    """Await a call, enter a block, or take the next item of an iterator."""
    if inspect.isawaitable(started):
        await started
    elif hasattr(started, "__aenter__"):
        await enter(started)
    else:
        await anext(started, None)


async def _call(name, kv, key="k", **given):
    await finish(start(name, kv, key, **given))


CALLS = {
    name: partial(_call, name)
    for name, _ in inspect.getmembers(KV, inspect.isfunction)
    if name[0] != "_" and name not in VIEWS
}

ON_THE_CLUSTER = "members", "token_base", "change_members"
"""The calls that take no key."""

LEASES = "lock", "semaphore", "keep", "claim", "contenders"
"""The calls whose keys hold leases, and not just any value."""


def calls_except(*names):
    """Return ``CALLS`` without these."""
    assert CALLS.keys() >= {*names}, "an exception names no call"
    return {name: call for name, call in CALLS.items() if name not in names}
