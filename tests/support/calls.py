"""One use of each public call of the trio client, found by introspection.

A new call is included by itself. If it has a new kind of parameter, add a value to ``ARGUMENTS``.
"""

from __future__ import annotations

import inspect
from functools import partial

from paxoskv import KV, Entry, Unavailable
from paxoskv.paxos.messages import Proposal, ProposalId

VIEWS = {"namespaced", "with_timeout"}

ARGUMENTS = {
    "key": "k",
    "keys": ["k"],
    "name": "k",
    "prefix": "k",
    "ver": 0,
    "val": 1,
    "n": 2,
    "function": lambda _: None,
    "error": Unavailable("", Entry("v/k", 0, 1), Proposal(ProposalId(bytes(16), 1), b"\x01")),
}


async def enter(block):
    async with block:
        pass


def start(name, kv):
    """Call a method with the arguments that it requires."""
    method = getattr(kv, name)
    parameters = inspect.signature(method).parameters.values()
    return method(*[ARGUMENTS[each.name] for each in parameters if each.default is each.empty])


async def finish(started):
    """Await a call, enter a block, or take the next item of an iterator."""
    if inspect.isawaitable(started):
        await started
    elif hasattr(started, "__aenter__"):
        await enter(started)
    else:
        await anext(started, None)


async def _call(name, kv):
    await finish(start(name, kv))


CALLS = {
    name: partial(_call, name)
    for name, _ in inspect.getmembers(KV, inspect.isfunction)
    if name[0] != "_" and name not in VIEWS
}
