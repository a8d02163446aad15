"""A host that imports and exports, with the checks of the chaos run."""

from __future__ import annotations

from collections import Counter
from random import Random

import trio

from tests.checkers.chaos.transfers import Transfers

from .cluster import Cluster
from .observer import Observer
from .processes import HERE

HOST = "t1"


async def transfer(
    rng: Random, cluster: Cluster, observer: Observer, outcomes: Counter[str], seconds: float
) -> None:
    """Import and export for some seconds, and count in ``outcomes`` how often that succeeds."""
    HERE.set(HOST)
    transfers = Transfers(rng, observer.violated)
    try:
        with trio.move_on_after(seconds):
            await transfers.run(
                lambda: cluster.client(
                    cluster.addresses, rng.choice((0.1, 0.5, 5.0)), Random(rng.random())
                )
            )
    finally:
        outcomes["imported"] += transfers.generations
