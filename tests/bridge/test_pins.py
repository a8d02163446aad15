"""Unpickled clients, of which Dask keeps one for each task, do not each keep a thread."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
import trio

from paxoskv import sync
from paxoskv._bridge import pins
from tests.support.waiting import until

from .apis import both, in_asyncio, result, using

pytestmark = pytest.mark.heavy

RECENT = 2
REGULARS = 4


class Worker:
    """Unpickles objects, and keeps them as Dask does."""

    def __init__(self, cluster: sync.LocalCluster, kv: sync.KV) -> None:
        self.cluster, self.kv = cluster, kv
        self.kept: list[Any] = []
        kv.put("flags/a", 1)
        self._before = {*threading.enumerate()}

    def load(self, original: Any) -> Any:
        self.kept.append(pickle.loads(pickle.dumps(original)))
        return self.kept[-1]

    def run_other_tasks(self) -> None:
        for _ in range(RECENT + 1):
            self.load(self.kv).get("flags/a")

    def threads(self) -> set[threading.Thread]:
        return {each for each in threading.enumerate() if each.name == "paxoskv"} - self._before

    def expect_threads(self, count: int) -> None:
        until(lambda: len(self.threads()) <= count)
        assert len(self.threads()) == count


@pytest.fixture
def worker(paxoskv_cluster: sync.LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    monkeypatch.setattr(pins, "MAX_RECENT", RECENT)
    monkeypatch.setattr(pins, "MAX_REGULARS", 0)
    monkeypatch.setattr(pins, "_regulars", {})
    with sync.connect(paxoskv_cluster.addresses, timeout=30) as kv:
        worker = Worker(paxoskv_cluster, kv)
        yield worker
        for each in worker.kept:
            if isinstance(each, sync.KV | sync.Mirror):
                each.close()
        worker.kept.clear()


@both
@in_asyncio
async def test_idle_copies_disconnect_and_still_work(api: Any, worker: Worker) -> None:
    original = api.connect(worker.cluster.addresses, timeout=30).namespaced("app/")
    copies = [worker.load(original) for _ in range(RECENT + 3)]
    for count, kv in enumerate(copies * 2, 1):
        async with using(kv.lock("lock")), using(kv.mirror("")):
            assert await result(kv.add("count")) == count
    worker.expect_threads(RECENT)


@pytest.mark.parametrize("tenants", [RECENT + 1, RECENT + REGULARS])
def test_copies_that_are_used_in_turn_stay_connected(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, tenants: int
) -> None:
    monkeypatch.setattr(pins, "MAX_REGULARS", REGULARS)
    copies = [worker.load(worker.kv) for _ in range(tenants)]
    for kv in copies * 3:
        kv.add("count")
    worker.expect_threads(tenants)
    threads = worker.threads()
    for kv in copies * 2:
        kv.add("count")
    assert worker.threads() == threads


def test_copies_that_have_reconnected_are_limited_and_leave_when_they_are_idle(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins, "MAX_REGULARS", REGULARS)
    for _ in range(3):
        for kv in [worker.load(worker.kv) for _ in range(RECENT + REGULARS)] * 2:
            kv.add("count")
        worker.expect_threads(RECENT + REGULARS)
    monkeypatch.setattr(pins, "REGULAR_IDLE_TIME", 0)
    for _ in range(3):
        worker.run_other_tasks()
        worker.expect_threads(RECENT)


KEPT_UNTIL_THE_END = """
import pickle, sys, threading, time, paxoskv.sync

def beat():  # a daemon thread keeps the globals until Python clears each module
    time.sleep(100)

threading.Thread(target=beat, daemon=True).start()
kv = pickle.loads(pickle.dumps(paxoskv.sync.connect(sys.argv[1:], timeout=30)))
kv.add("count")
"""


def test_a_process_with_a_copy_ends_silently(paxoskv_cluster: sync.LocalCluster) -> None:
    command = [sys.executable, "-c", KEPT_UNTIL_THE_END, *paxoskv_cluster.addresses]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT) == b""


def test_what_a_copy_is_doing_outlasts_other_tasks(worker: Worker) -> None:
    def change(_: object) -> int:
        worker.run_other_tasks()
        return 2

    with ExitStack() as stack:
        held = stack.enter_context(worker.load(worker.kv).lock("lock", ttl=60))
        mirror = stack.enter_context(worker.load(worker.kv).mirror("flags/"))
        watch = worker.load(worker.kv).watch("flags/a", 0)
        assert worker.load(worker.kv).update("flags/a", change).val == 2
        worker.run_other_tasks()
        worker.expect_threads(RECENT + 3)
        assert watch.next(30).val == 2
        until(lambda: mirror["flags/a"] == 2)
        assert not held.lost


def test_a_job_is_finished_after_other_tasks(worker: Worker) -> None:
    worker.kv.put("jobs/1", "work")
    kv = worker.load(worker.kv)
    before = {*threading.enumerate()}
    with kv.claim("jobs/"):
        (thread,) = [each for each in {*threading.enumerate()} - before if each.name == "paxoskv"]
        worker.run_other_tasks()
    thread.join(0.3)
    assert thread.is_alive()  # otherwise it might have ended before it had deleted the job
    assert worker.kv.get("jobs/1") is None


def test_each_thread_keeps_its_last_copy(worker: Worker) -> None:
    kv = worker.load(worker.kv)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(kv.put, "key", 1).result()
        worker.run_other_tasks()
        worker.expect_threads(RECENT + 1)


def test_a_mirror_that_nobody_reads_follows_until_it_is_closed(worker: Worker) -> None:
    with worker.kv.mirror("flags/") as original:
        flags = worker.load(original)
    worker.run_other_tasks()
    worker.expect_threads(RECENT + 1)
    flags.close()
    worker.expect_threads(RECENT)


def test_the_counts_of_a_copy_continue_after_it_was_idle(worker: Worker) -> None:
    kv = worker.load(worker.kv)
    for number in range(3):
        kv.put("key", number)
        counts = kv.rounds, kv.attempts
        worker.run_other_tasks()
        worker.expect_threads(RECENT)
        assert (kv.rounds, kv.attempts) == counts
    assert kv.attempts >= 3


def test_closing_a_copy_ends_its_own_work_alone(worker: Worker) -> None:
    idle, closed, other = (worker.load(worker.kv) for _ in range(3))
    idle.get("key")
    watches = closed.watch("key"), other.watch("key")
    worker.run_other_tasks()
    idle.close()
    closed.close()
    for call in lambda: idle.get("key"), lambda: closed.get("key"), lambda: watches[0].next(30):
        with pytest.raises(trio.ClosedResourceError):
            call()
    other.put("key", 1)
    assert watches[1].next(30).val == 1


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_copies_work_in_a_forked_child(worker: Worker) -> None:
    idle, busy = worker.load(worker.kv), worker.load(worker.kv)
    idle.add("count")
    with busy.lock("lock", ttl=60) as held:
        worker.run_other_tasks()
        if not (child := os.fork()):
            try:
                idle.add("count")
                worker.run_other_tasks()
                busy.add("count")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert (idle.add("count"), held.lost) == (4, False)
