"""A host whose views count, list and delete, with the checks of the chaos run."""

from __future__ import annotations

from collections import Counter
from random import Random

import trio

from tests.checkers.chaos.tenants import Tenants

from .cluster import Cluster
from .observer import Observer
from .processes import HERE

HOST = "n1"


async def serve(
    rng: Random, cluster: Cluster, observer: Observer, outcomes: Counter[str], seconds: float
) -> None:
    """Work for some seconds, and count the steps in ``outcomes``."""
    HERE.set(HOST)
    with trio.move_on_after(seconds):
        await Tenants(rng, observer.violated, outcomes).run(
            lambda timeout: cluster.client(cluster.addresses, timeout, Random(rng.random()))
        )
