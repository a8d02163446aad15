"""Rare things that happen between two pages of a ``get_many``, above all transactions and a purge.

By chance, they would hardly ever fit there: a purge takes dozens of round trips, and any further
transaction on the same keys would show the reader what the purge has hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count, product
from random import Random
from typing import Any
from unittest.mock import patch

import trio

from paxoskv import KV, Delete, Entry, Put, Unavailable, Write
from paxoskv.intents import is_intent
from paxoskv.paxos.operation import VALUE, Known, next_version
from paxoskv.transactions import _attempt
from tests.checkers.linearizability.transactions import TORN

PREFIX = "link/"
FIRST, CHEQUE, LAST, SPARE = KEYS = [PREFIX + name for name in "abcd"]
"""Their values add up to zero. A cheque is drawn on the first, and paid into the last."""

READS, PAGES = 12, 6
"""How many reads a run has, and about how many pages each takes for its first two passes."""

FAR = 2000
"""So many versions are too many to read them all."""


async def read_with_interludes(
    reader: KV, writer: KV, rng: Random, violated: Callable[[str], None]
) -> None:
    """Read the prefix several times, in pages of one key at least until an interlude."""
    client = reader._whole
    read, past_intents = client.page, client.past_intents

    async def page(*args: Any, **options: Any) -> Any:
        if (left := next(pages_left)) == 0:
            await interlude(writer)
        return await read(*args, **options, limit=int(left > 0 or stays_slow))

    async def late_wait(name: str, key: str, *args: Any) -> Any:
        await writer.update(key, lambda val: val)  # so the reader does not hear of the outcome
        if rng.random() < 0.5:
            await writer.compact(key)  # nor can it read the outcome
        return await past_intents(name, key, *args)

    await writer.transact([], lambda _: {FIRST: Put(0), LAST: Put(0)})
    drawn = [(rng.choice(_INTERLUDES), rng.randrange(1, PAGES)) for _ in range(READS)]
    # A half-written transaction matters only at one page of the second pass.
    for interlude, pages in [*drawn, *product([_write_half], range(PAGES // 2, PAGES))]:  # noqa: B007
        pages_left, stays_slow = count(pages, -1), rng.random() < 0.8
        if rng.random() < 0.3:
            await writer.put(SPARE, 0)
        with patch.multiple(client, page=page, past_intents=late_wait):
            found = await reader.get_many(prefix=PREFIX)
        if sum(entry.val for entry in found.values()):
            violated(f"{TORN}: {found}")
        if await writer.get(CHEQUE):
            await writer.transact(KEYS, _pay)
            await _purge(writer)


async def decide_late(late: KV, other: KV, rng: Random, violated: Callable[[str], None]) -> None:
    """Hold up the decision of a transfer until its caller has given up, and its record is dropped.

    Meanwhile ``settle`` commits the transfer, or the members abort it.
    """
    decide, may_go_on, records = late._whole.decide_at_once, trio.Event(), list[str]()

    async def held_up(key: str, *args: Any, **options: Any) -> Any:
        if options.get("is_decision"):
            records.append(key)
            await may_go_on.wait()
        return await decide(key, *args, **options)

    before, is_written = await other.get_many(KEYS), True
    with (
        patch.object(late._whole, "decide_at_once", held_up),
        patch.object(_attempt, "DEFAULT_TIMEOUT", late._whole.timeout),  # or it would give up too
    ):
        try:
            await late.with_timeout(rng.choice((0.4, 3.0))).transact(KEYS, _transfer)
        except Unavailable as error:
            is_written = await other.settle(error)
    await other.transact(KEYS, lambda _: None)  # this waits until the members have ended it
    await trio.sleep(3)
    for key in records:  # as if a later transaction had used that slot
        client = other._whole
        ver = next_version(await client.look_up("get", key, await client.begin(), waits=False))
        own = ver, client.cluster.me, client.serial(), None
        await client.decide_at_once(key, own, await client.begin())
        await other.compact(key)
    may_go_on.set()
    await trio.sleep(3)
    after = await other.get_many(KEYS)
    if [after[key].val - before[key].val for key in (FIRST, LAST)] != [-is_written, is_written]:
        violated(f"a late decision has changed {before} to {after}; settle has said {is_written}")


def _draw(seen: Mapping[str, Entry]) -> dict[str, Write]:
    return {FIRST: Put(seen[FIRST].val - 1), CHEQUE: Put(1)}


def _pay(seen: Mapping[str, Entry]) -> dict[str, Write]:
    return {CHEQUE: Delete(), LAST: Put(seen[LAST].val + 1)}


def _transfer(seen: Mapping[str, Entry]) -> dict[str, Write]:
    return {FIRST: Put(seen[FIRST].val - 1), LAST: Put(seen[LAST].val + 1)}


async def _purge(kv: KV) -> None:
    await trio.sleep(1)  # all members must have the tombstone
    await kv.purge(PREFIX, enable=True)


async def _come_and_go(kv: KV) -> None:
    """Let a cheque link two transactions, and leave no trace."""
    for function in _draw, _pay:
        await kv.transact(KEYS, function)
    await _purge(kv)


async def _purge_spare(kv: KV, *functions: Callable[..., dict[str, Write]]) -> None:
    """After some transactions, raise the range's version. The purge keeps a cheque that is open."""
    for function in functions:
        await kv.transact(KEYS, function)
    await kv.put(SPARE, 0)
    await kv.delete(SPARE)
    await _purge(kv)


async def _skip(kv: KV) -> None:
    entry = await kv.get(LAST)
    await kv.set(LAST, entry.ver + FAR, entry.val)


async def _write_half(kv: KV) -> None:
    """Commit a transfer, but leave the intent of its first key to the members."""
    decide = kv._whole.decide_at_once

    async def fail(key: str, own: Known, *args: Any, **options: Any) -> Any:
        if key == FIRST and not is_intent(own[VALUE]):
            raise Unavailable("the writer is cut off")
        return await decide(key, own, *args, **options)

    with patch.object(kv._whole, "decide_at_once", fail):
        await kv.transact(KEYS, _transfer)


_INTERLUDES = (
    *[_come_and_go] * 2,
    _purge_spare,
    lambda kv: _purge_spare(kv, _draw),
    lambda kv: _purge_spare(kv, _draw, _pay, _draw),
    _skip,
    _write_half,
)
