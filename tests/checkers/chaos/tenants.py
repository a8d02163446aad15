"""Views that add to counters, list names and delete prefixes. The simulation runs them too."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from random import Random

import trio

from paxoskv import KV, Compacted, LeaseLost, LockTimeout, Unavailable, WrongCluster
from paxoskv._base.tasks import map_concurrently

from .keys import UNRECORDED

NAMESPACE = f"{UNRECORDED}tenant/"
TREE = "tree/a/1", "tree/a/2", "tree/b"
TTL = 2.0

MAX_ADDITIONS = 256
"""After this many, the next counter begins, so that the totals stay short."""


class Ledger:
    """What is known of one counter.

    Each call adds another power of 4. So a total shows exactly which calls it includes: in base 4,
    the digit of a call is 1 if it has counted once, and 2 if twice.

    Attributes:
        additions: how many calls have begun.
        counted: the sum of the amounts that have certainly counted.
    """

    def __init__(self, key: str, violated: Callable[[str], None]) -> None:
        self.key = key
        self.additions = self.counted = 0
        self._possible = 0  # the sum of the amounts that have not certainly failed
        self._totals: set[int] = set()
        self._violated = violated

    def begin(self) -> int:
        """Return the amount of a new call."""
        amount = 4**self.additions
        self.additions += 1
        self._possible += amount
        return amount

    def returned(self, total: int, required: int) -> None:
        """Check the result of a call, which must include the ``required`` amounts."""
        if required & ~total or any(total & each != min(total, each) for each in self._totals):
            self._violated(f"{self.key} has lost an addition: {total:#x}")
        if total in self._totals:
            self._violated(f"two additions to {self.key} have the same total: {total:#x}")
        self._totals.add(total)
        self.ended(total, has_counted=True)

    def ended(self, amounts: int, *, has_counted: bool) -> None:
        """Record an outcome that is certain."""
        if has_counted:
            self.counted |= amounts
        else:
            self._possible &= ~amounts
        if extra := self.counted & ~self._possible:
            self._violated(f"an addition to {self.key} counts twice, or has failed: {extra:#x}")


async def _is_marked(kv: KV, marker: str | None) -> bool:
    """Return whether a client has reached the right cluster. Connecting may take several tries."""
    with trio.move_on_after(5):
        while True:
            with suppress(Unavailable):
                return marker is None or await kv.get(marker) is not None
    return False


class Tenants:
    """Two clients with several callers each, all through views with one namespace.

    Args:
        violated: is called with each problem.
        done: counts the steps that were completed.
    """

    def __init__(self, rng: Random, violated: Callable[[str], None], done: Counter[str]) -> None:
        self._rng = rng
        self._violated = violated
        self._done = done
        self._ledger = Ledger("counter", violated)

    async def run(
        self, connect: Callable[[float], AbstractAsyncContextManager[KV]], marker: str | None = None
    ) -> None:
        """Work until cancelled. ``connect`` takes a timeout.

        With a ``marker``, a cluster that lacks this key is left alone.
        """
        while True:
            await trio.sleep(self._rng.uniform(0.0, 0.3))
            with suppress(Unavailable, WrongCluster):
                async with connect(5.0) as patient, connect(self._rng.choice((0.1, 0.5))) as hasty:
                    clients = [patient, hasty] * 2 + [
                        patient.with_timeout(0.1),
                        hasty.with_timeout(5),
                    ]
                    await map_concurrently(partial(self._count, marker), clients)
                    if await _is_marked(patient, marker):
                        await self._clear(patient.namespaced(NAMESPACE))
                        await self._clear_cache(patient.namespaced(NAMESPACE))
            if self._ledger.additions > MAX_ADDITIONS:
                self._done["counters"] += 1
                self._ledger = Ledger(f"counter{self._done['counters']}", self._violated)

    async def finish(self, kv: KV) -> None:
        """Once all is healed, add once more. The total must include all that has counted."""
        await self._add(kv.namespaced(NAMESPACE), self._ledger)

    async def _count(self, marker: str | None, client: KV) -> None:
        if not await _is_marked(client, marker):
            return
        for _ in range(6):
            await trio.sleep(self._rng.choice((0.0, 0.0, 0.05)))
            with trio.move_on_after(self._rng.choice((0.005, 5, 5, 5, 5))), suppress(Compacted):
                await self._add(client.namespaced(NAMESPACE), self._ledger)

    async def _add(self, kv: KV, ledger: Ledger) -> None:
        amount = ledger.begin()
        required = ledger.counted | amount
        try:
            ledger.returned(await kv.add(ledger.key, amount), required)
            self._done["added"] += 1
        except Unavailable as error:
            while True:
                with suppress(Unavailable):
                    ledger.ended(amount, has_counted=await kv.settle(error))
                    self._done["settled additions"] += error.maybe is not None
                    return

    async def _clear(self, kv: KV) -> None:
        """Write some keys, list them, and delete them while the last one gets a TTL."""

        async def lease() -> None:
            await trio.sleep(self._rng.uniform(0.0, 0.005))
            await kv.put(TREE[-1], "leased", ttl=TTL)

        delete = partial(kv.delete_prefix, "tree/", include_ttl=False)
        await map_concurrently(lambda key: kv.put(key, "plain"), TREE)
        if (names := [each async for each in kv.children("tree/")]) != ["tree/a/", "tree/b"]:
            self._violated(f"children has yielded {names}")
        began = trio.current_time()
        await map_concurrently(lambda step: step(), [lease, delete])
        left = [entry.val async for entry in kv.scan("tree/")]
        may_have_expired = trio.current_time() > began + 0.9 * TTL
        if left != ["leased"] and (left or not may_have_expired):
            self._violated(f"delete_prefix has left {left}, and not just the value with a TTL")
        self._done["cleared"] += 1

    async def _clear_cache(self, kv: KV) -> None:
        """Delete a counter with a TTL beside a held lock."""
        with suppress(LeaseLost, LockTimeout):
            async with kv.lock("cache/lock", ttl=TTL, wait=0) as held:
                await kv.add("cache/hits", ttl=TTL)
                if (hits := await kv.get("cache/hits")) and hits.ttl != TTL:
                    self._violated(f"add has not given its ttl to {hits}")
                await kv.delete_prefix("cache/")
                left = [entry.key async for entry in kv.scan("cache/")]
                if left != ["cache/lock"] and not held.lost:
                    self._violated(f"delete_prefix has left {left}, and not just the lock")
                self._done["caches cleared"] += 1
