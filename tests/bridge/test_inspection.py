"""Clients beside the tools that inspect a program: error trackers and debuggers."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

from bench.harness.cluster import free_addresses
from paxoskv import sync


def test_sentry_describes_a_mirror_without_reading_it() -> None:
    with sync.connect([*map(str, free_addresses(1))], timeout=30) as kv:
        mirror = kv.mirror("flags/")
        assert type(mirror).__sentry_repr__(mirror) == "<the mirror of 'flags/'>"


def test_a_call_works_while_a_debugger_suspends_other_threads(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    def suspend(*_: object) -> None:
        if not getattr(threading.current_thread(), "pydev_do_not_trace", False):
            resumed.wait()

    def call() -> int:
        before = threading.gettrace()
        threading.settrace(suspend)
        try:
            return kv.add("count")
        finally:
            threading.settrace(before)

    resumed = threading.Event()
    address = paxoskv_cluster.addresses[0].replace("127.0.0.1", "localhost")  # needs a look-up
    with sync.connect(address, timeout=30) as kv, ThreadPoolExecutor(1) as console:
        try:
            assert console.submit(call).result(20) == 1
        finally:
            resumed.set()
