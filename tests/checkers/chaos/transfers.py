"""Imports and exports that are made during the faults. The simulation runs them too."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from itertools import pairwise
from random import Random

import trio

from paxoskv import KV, Unavailable, WrongCluster
from paxoskv._base.tasks import map_concurrently
from tests.tools.transfer.files import export_lines, import_values

from .cluster import Cluster
from .keys import MARKER, UNRECORDED

OWN = f"{UNRECORDED}imported."
"""The prefix of the keys that only the import writes."""

CONTESTED = f"{UNRECORDED}contested"
"""A key that is in every file, and that gets a value with a TTL during each import."""

KEYS = 5
TTL = 0.5


class Transfers:
    """Imports one generation of values after the other, and checks each with an export.

    An import that fails or is cancelled is repeated, as by an operator. Yet each generation must
    become exactly one version of each key, and none may replace a value with a TTL.

    Args:
        rng: draws the pauses, and when an import is cancelled.
        violated: is called with each problem.

    Attributes:
        generations: how many are complete.
    """

    def __init__(self, rng: Random, violated: Callable[[str], None]) -> None:
        self.generations = 0
        self._rng = rng
        self._violated = violated

    async def run(
        self, connect: Callable[[], AbstractAsyncContextManager[KV]], marker: str | None = None
    ) -> None:
        """Make attempts until cancelled, each with a new client.

        With a ``marker``, a cluster that lacks this key is left alone.
        """
        while True:
            await trio.sleep(self._rng.uniform(0.0, 0.5))
            with suppress(Unavailable, WrongCluster):
                async with connect() as kv:
                    if marker is None or await kv.get(marker):
                        with trio.move_on_after(self._rng.choice((0.05, 0.2, 60, 60))):
                            await self._attempt(kv)

    async def _attempt(self, kv: KV) -> None:
        values = {f"{OWN}{number}": [self.generations, number] for number in range(KEYS)}
        await kv.delete(CONTESTED)

        async def compete() -> None:
            await trio.sleep(self._rng.uniform(0.0, 0.01))
            await kv.put(CONTESTED, "leased", ttl=TTL)

        async def import_all() -> None:
            await import_values(kv, {**values, CONTESTED: "imported"})

        await map_concurrently(lambda step: step(), [compete, import_all])
        for earlier, later in pairwise(await kv.history(CONTESTED)):
            if earlier.ttl and later.ver == earlier.ver + 1 and later.val == "imported":
                self._violated(f"an import has replaced {earlier}")
        wanted = [{"key": key, "ver": self.generations, "val": val} for key, val in values.items()]
        if (exported := await export_lines(kv, OWN)) != wanted:
            self._violated(f"an export has {exported}, and not {wanted}")
        self.generations += 1


async def transfer(cluster: Cluster, seed: int, problems: list[str]) -> None:
    """Import and export until cancelled, and add what is wrong to ``problems``."""
    await Transfers(Random(f"{seed} transfers"), problems.append).run(cluster.open_kv, MARKER)
