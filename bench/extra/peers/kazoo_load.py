"""A client process of ZooKeeper: one caller that takes kazoo's lock repeatedly."""

from __future__ import annotations

import sys
import time
from array import array
from collections.abc import Sequence

from kazoo.client import KazooClient  # type: ignore[import, unused-ignore]

from bench.harness.load import Load, parse, wait_for_go, write_samples

JIT_WARM_UP = 1.0
"""Seconds for which it first takes the lock in a tight loop, so that the JVM compiles that path."""


def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples, and that nothing failed."""
    assert (load.operation, load.callers) == ("lock", 1)
    client = KazooClient(",".join(addresses))
    client.start()
    lock = client.Lock("/lock")
    end = time.time() + JIT_WARM_UP
    while time.time() < end:
        with lock:
            pass
    samples = array("d")
    wait_for_go()
    end = time.time() + load.seconds
    while time.time() < end:
        with lock:
            began = time.time()
            time.sleep(load.hold)
            now = time.time()
            samples.extend((now, now - began, 0))
    client.stop()
    return samples, 0


if __name__ == "__main__":
    write_samples(*work(*parse(sys.argv[1:])))
