"""The search for a seed that shows a planted bug, or that reaches a rare case."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256

import pytest

Search = Callable[[int, Callable[[int], object]], int]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark each test that searches, before tiers are assigned and ``-m`` selects."""
    if "search" in getattr(item, "fixturenames", ()):
        item.add_marker("search")


@pytest.fixture
def search(request: pytest.FixtureRequest) -> Search:
    """Return ``search(limit, find)``, which returns a seed for which ``find`` is true, or fails.

    Nearly every change to the code changes what a seed does, so found seeds are not committed.
    pytest's cache keeps each test's last one, which is tried first. That only saves time.
    """
    cache = getattr(request.config, "cache", None)  # `-p no:cacheprovider` removes it
    key = f"seeds/{sha256(request.node.nodeid.encode()).hexdigest()}"  # keys are file names

    def search(limit: int, find: Callable[[int], object]) -> int:
        last = cache.get(key, None) if cache else None
        for seed in sorted(range(limit), key=lambda seed: seed != last):
            if found := find(seed):
                print(f"found with seed {seed}: {found}")
                if cache:
                    cache.set(key, seed)
                return seed
        pytest.fail(f"not found within {limit} seeds")

    return search
