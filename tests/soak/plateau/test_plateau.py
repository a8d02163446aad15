"""The check passes a level run, fails a growing one, and waits until the caches are full."""

from __future__ import annotations

import os
from random import Random

import pytest
import trio

from tests.conftest import needs_openssl

from .caches import unfilled
from .run import Plan, run
from .verdict import DESCRIPTORS, MEMORY, STORE, trends

# Python runs this at the start of each process. Every client then leaks with every lock.
LEAK = """
import os, paxoskv

def lock(*arguments, lock=paxoskv.KV.lock, kept=[], **options):
    kept.append((b"x" * 5_000_000, [os.open(os.devnull, os.O_RDONLY) for _ in range(10)]))
    return lock(*arguments, **options)

paxoskv.KV.lock = lock
"""


@pytest.mark.parametrize(
    ("resource", "level", "noise", "leak"),
    [(MEMORY, 300e6, 30e6, 3e6), (DESCRIPTORS, 33, 2, 1), (STORE, 300e6, 60e6, 8e6)],
    ids=["memory", "descriptors", "store"],
)
@pytest.mark.parametrize("leaks", [False, True])
def test_a_slow_leak_shows_beneath_larger_swings(resource, level, noise, leak, leaks):
    rng = Random(0)

    def cycle(number):
        middle = level + leaks * leak * number
        return {(resource, "member"): [middle + rng.uniform(-noise, noise) for _ in range(200)]}

    (trend,) = trends([cycle(number) for number in range(12)])
    assert trend.grows == leaks
    assert ("GROWS" in str(trend)) == leaks


def test_new_keys_alone_do_not_fill_the_block_cache():
    assert [*unfilled(10**9, 0)] == ["the block cache"]
    assert not unfilled(10**9, 10**9)


@needs_openssl
@pytest.mark.processes
def test_a_planted_leak_is_found_in_periods_as_long_as_the_filling(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(LEAK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    plan = Plan(202, 202, lambda created, _: {"a cache": 0.5} if created < 404 else {}, 0.05, 2)
    progress = []
    cycles = trio.run(run, plan, lambda text, _: progress.append(text))
    counts = [sum(word in each for each in progress) for word in ("fill", "period 1", "period 2")]
    assert counts[0] == 2 == min(counts)
    assert counts[2] == len(cycles)
    growing = {(each.resource, each.process) for each in trends(cycles) if each.grows}
    clients = "trio client", "asyncio client"
    assert growing >= {(resource, each) for resource in (MEMORY, DESCRIPTORS) for each in clients}
