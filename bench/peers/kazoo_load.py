"""A client process of ZooKeeper: one caller, who takes kazoo's lock again and again."""

from __future__ import annotations

import sys
import time
from array import array
from collections.abc import Sequence

from kazoo.client import KazooClient  # type: ignore[import, unused-ignore]

from bench.load import HOLD, Load, parse, wait_for_go, write_samples

PRACTICE = 1.0
"""Seconds in which it takes the lock without a pause beforehand, so that Java compiles that."""


def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples, and that nothing failed."""
    assert (load.operation, load.callers) == ("lock", 1)
    client = KazooClient(",".join(addresses))
    client.start()
    lock = client.Lock("/lock")
    end = time.time() + PRACTICE
    while time.time() < end:
        with lock:
            pass
    samples = array("d")
    wait_for_go()
    end = time.time() + load.seconds
    while time.time() < end:
        with lock:
            began = time.time()
            time.sleep(HOLD)
            now = time.time()
            samples.extend((now, now - began, 0))
    client.stop()
    return samples, 0


if __name__ == "__main__":
    write_samples(*work(*parse(sys.argv[1:])))
