"""A client process of PySyncObj: a non-voting node, whose commands go to the leader.

Each call is made by the callback of the one before, in the thread of PySyncObj. The callers of one
process share one node, also in a duel.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from array import array
from collections.abc import Sequence
from itertools import count
from typing import Any

from bench.extra.peers.pysyncobj_dict import Dict
from bench.harness.load import Load, parse, wait_for_go, write_samples

CALL_TIMEOUT = 5.0
"""Seconds until a call times out and is retried."""


class Caller:
    """Makes one call after the other.

    Attributes:
        samples: of the calls that were completed.
        errors: how many calls failed.
    """

    def __init__(self, node: Dict, load: Load, number: int, end: float) -> None:
        self.samples = array("d")
        self.errors = 0
        self._node = node
        self._load = load
        self._number = number
        self._own = f"{load.name}-{number}"
        self._end = end
        self._value = b"v" * load.size
        self._calls = count()
        self._ver = 0  # the next version of the key of a duel, as this caller knows it
        self._began = 0.0  # when the call was begun
        self._sent = 0.0  # when it was last attempted
        self._attempt_number = 0

    def begin(self) -> None:
        """Make the next call."""
        self._began = time.time()
        self._attempt()

    def _attempt(self) -> None:
        self._sent = time.time()
        if self._sent >= self._end:
            return
        self._attempt_number += 1
        this = self._attempt_number

        def callback(result: Any, error: Any) -> None:
            if this == self._attempt_number:
                self._answered(result, error)

        match self._load.operation:
            case "duel":
                self._node.compare_and_set("duel", self._ver, self._value, callback=callback)
            case "get":
                self._node.read(self._own, callback=callback)
            case _:
                key = f"{self._own}-{next(self._calls)}"
                self._node.put(key, self._value, callback=callback)

    def _answered(self, result: Any, error: Any) -> None:
        if error:
            self.errors += 1
            time.sleep(0.005)
            self._attempt()
            return
        if self._load.operation == "duel":
            won, latest = result
            self._ver = latest + 1
            if not won:
                self._attempt()
                return
        now = time.time()
        self.samples.extend((now, now - self._began, self._number))
        self.begin()

    def give_up_if_late(self) -> None:
        """Retry the call if it has timed out."""
        if time.time() - self._sent > CALL_TIMEOUT:
            self.errors += 1
            self._attempt()


def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples of those that were completed, and how many failed."""
    logging.disable()  # a non-voting node often logs that its state may have diverged
    node = Dict(None, list(addresses))
    while not node.isReady():
        time.sleep(0.02)
    for number in range(load.callers):
        node.put(f"{load.name}-{number}", b"v" * load.size, sync=True, timeout=30)
    wait_for_go()
    end = time.time() + load.seconds
    callers = [Caller(node, load, number, end) for number in range(load.callers)]
    for caller in callers:
        caller.begin()
    while time.time() < end:
        time.sleep(min(0.1, max(0.0, end - time.time())))
        for caller in callers:
            caller.give_up_if_late()
    samples = array("d")
    for caller in callers:
        samples += caller.samples[: len(caller.samples) // 3 * 3]  # its thread may still write
    return samples, sum(caller.errors for caller in callers)


if __name__ == "__main__":
    write_samples(*work(*parse(sys.argv[1:])))
    os._exit(0)  # its thread never ends
