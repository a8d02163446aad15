"""The driver for tooz. ``nox -s tooz`` runs the tests that tooz ships."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from paxoskv.sync import LocalCluster, open_kv

coordination = pytest.importorskip("tooz.coordination")

Start = Callable[[bytes], Any]


@pytest.fixture
def start(paxoskv_cluster: LocalCluster) -> Iterator[Start]:
    """Start a coordinator with this id."""
    with ExitStack() as stack:

        def start(member: bytes) -> Any:
            url = f"paxoskv://{','.join(paxoskv_cluster.addresses)}?timeout=2"
            coordinator = coordination.get_coordinator(url, member)
            coordinator.start()
            stack.callback(lambda: coordinator.is_started and coordinator.stop())
            return coordinator

        yield start


def test_members_come_and_go(start: Start) -> None:
    one, two = start(b"one"), start(b"t/w \xff")
    one.join_group_create(b"group", {"weight": 5})
    two.join_group(b"group").get()
    assert one.get_members(b"group").get() == {b"one", b"t/w \xff"}
    one.update_capabilities(b"group", {"weight": 6}).get()
    assert two.get_members_with_capabilities(b"group").get()[b"one"] == {"weight": 6}
    with pytest.raises(coordination.GroupNotEmpty):
        two.delete_group(b"group").get()
    one.stop()
    assert two.get_members(b"group").get() == {b"t/w \xff"}
    two.leave_group(b"group").get()
    two.delete_group(b"group").get()
    assert two.get_groups().get() == []


def test_one_leads_and_then_another_one(start: Start) -> None:
    one, two = start(b"one"), start(b"two")
    elected: list[bytes] = []
    for each in (one, two):
        each.watch_elected_as_leader(b"group", lambda event: elected.append(event.member_id))
        each.run_watchers()
        each.run_watchers()
    assert elected == [b"one"]
    assert two.get_leader(b"group").get() == b"one"
    assert one.stand_down_group_leader(b"group")
    two.run_watchers()
    assert elected == [b"one", b"two"]


def test_a_lock_has_one_holder(start: Start) -> None:
    one, two = start(b"one").get_lock(b"lock"), start(b"two").get_lock(b"lock")
    with one:
        assert not two.acquire(blocking=False)
        assert one.is_still_owner()
    assert two.acquire(timeout=5)
    assert one.break_()
    assert not two.release()


@pytest.mark.usefixtures("ctrl_c")
def test_who_is_interrupted_waits_no_more(start: Start, paxoskv_cluster: LocalCluster) -> None:
    one, two = start(b"one").get_lock(b"lock"), start(b"two").get_lock(b"lock")
    waiting = threading.get_ident()

    def interrupt() -> None:
        with open_kv(paxoskv_cluster.addresses) as kv:
            next(line for line in kv.watch("tooz/locks/lock") if len(line.val or ()) == 2)
        signal.pthread_kill(waiting, signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    with one:
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            two.acquire()
        thread.join()
    assert one.acquire(timeout=5)
