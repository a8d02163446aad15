"""The driver for tooz. ``nox -s tooz`` runs the tests that tooz ships."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from bench.harness.certificates import certify, install, make_ca
from bench.harness.cluster import acceptor_processes, start_acceptor
from paxoskv.sync import LocalCluster, open_kv

from .bridge import scripts
from .bridge.interrupts import Interrupts, raised, returns
from .bridge.interrupts import ctrl_c as press_ctrl_c
from .conftest import needs_openssl

coordination = pytest.importorskip("tooz.coordination")

Start = Callable[..., Any]


@pytest.fixture
def start(paxoskv_cluster: LocalCluster) -> Iterator[Start]:
    """Start a coordinator with this id."""
    with ExitStack() as stack:

        def start(member: bytes, timeout: float = 2) -> Any:
            url = f"paxoskv://{','.join(paxoskv_cluster.addresses)}?timeout={timeout}"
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


def successes(results: list[Any], refusal: type[Exception]) -> int:
    """Return how many calls have succeeded. All others must have raised this error."""
    count = 0
    for result in results:
        with suppress(refusal):
            result.get()
            count += 1
    return count


@pytest.mark.heavy
def test_of_equal_calls_at_once_only_one_succeeds(start: Start) -> None:
    twins = [start(b"same", timeout=60) for _ in range(3)]
    for number in range(10):
        group = b"%d" % number
        created = [each.create_group(group) for each in twins]
        assert successes(created, coordination.GroupAlreadyExist) == 1
        joined = [each.join_group(group) for each in twins]
        assert successes(joined, coordination.MemberAlreadyExist) == 1
        left = [each.leave_group(group) for each in twins]
        assert successes(left, coordination.MemberNotJoined) == 1
        deleted = [each.delete_group(group) for each in twins]
        assert successes(deleted, coordination.GroupNotCreated) == 1


def test_new_capabilities_bring_no_member_back(start: Start) -> None:
    one, twin = start(b"same", timeout=60), start(b"same", timeout=60)
    one.join_group_create(b"group")
    twin.leave_group(b"group").get()
    with pytest.raises(coordination.MemberNotJoined):
        one.update_capabilities(b"group", {"weight": 6}).get()
    assert one.get_members(b"group").get() == set()


def test_equal_capabilities_are_not_written(start: Start, paxoskv_cluster: LocalCluster) -> None:
    one = start(b"one", timeout=600)
    one.join_group_create(b"group", {"weight": 5})
    one.update_capabilities(b"group", {"weight": 5}).get()
    with open_kv(paxoskv_cluster.addresses) as kv:
        assert [entry.ver for entry in kv.scan("tooz/members/")] == [0]


@pytest.mark.processes
def test_a_member_that_dies_is_gone_after_the_timeout(
    start: Start, paxoskv_cluster: LocalCluster
) -> None:
    one = start(b"one")
    assert coordination.Characteristics.NON_TIMEOUT_BASED not in one.CHARACTERISTICS
    script = f"""
import os, tooz.coordination
url = "paxoskv://{",".join(paxoskv_cluster.addresses)}?timeout=2"
two = tooz.coordination.get_coordinator(url, b"two")
two.start()
two.join_group_create(b"group")
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", script], check=True)
    with open_kv(paxoskv_cluster.addresses) as kv:
        next(entry for entry in kv.watch("tooz/members/group/two") if entry.deleted)
    assert one.get_members(b"group").get() == set()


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


@pytest.mark.heavy
def test_a_coordinator_goes_on_wherever_a_lock_is_interrupted(start: Start) -> None:
    one = start(b"one", timeout=60)
    for number in (interrupts := Interrupts(press_ctrl_c)):
        lock = one.get_lock(b"%d" % number)
        with raised(interrupts), interrupts.armed():
            lock.acquire()
            lock.release()
        returns(lambda: one.get_groups().get(), interrupts.at)


@pytest.mark.processes
@needs_openssl
async def test_renewed_certificates_are_used_for_new_connections(tmp_path: Path) -> None:
    old, new = (certify(make_ca(tmp_path, f"ca-{name}"), name) for name in ("old", "new"))
    live = install(tmp_path / "live", old)
    async with acceptor_processes(1, *old.options) as acceptors:

        async def restart_and_ask() -> None:
            await acceptors[0].kill()
            acceptors[0] = await start_acceptor(acceptors[0].directory, *new.options)
            assert await trio.to_thread.run_sync(lambda: one.get_groups().get()) == []

        url = f"paxoskv://{acceptors[0].address}?ca={live.ca}&cert={live.cert}&key={live.key}"
        one = coordination.get_coordinator(url, b"one")
        await trio.to_thread.run_sync(one.start)
        try:
            install(tmp_path / "live", new)
            await restart_and_ask()
            live.key.unlink()  # it goes on with the last files that it could use
            await restart_and_ask()
        finally:
            await trio.to_thread.run_sync(one.stop)


@pytest.mark.processes
def test_a_forked_child_goes_on_without_the_locks_of_its_parent(
    paxoskv_cluster: LocalCluster,
) -> None:
    script = """
        from tooz import coordination
        url = "paxoskv://" + os.environ["PAXOSKV_CLUSTER"]
        coordinator = coordination.get_coordinator(url, b"me")
        coordinator.start()
        coordinator.join_group_create(b"group")
        lock = coordinator.get_lock(b"lock")
        lock.acquire()

        def child():
            print(lock.is_still_owner(), lock.release(), lock.acquire(blocking=False))
            print(coordinator.get_members(b"group").get())
            coordinator.get_lock(b"another").acquire()
            coordinator.stop()

        join(fork(child))
        print(lock.is_still_owner(), coordinator.get_members(b"group").get())
        coordinator.stop()
    """
    lines = scripts.run(script, paxoskv_cluster.addresses).splitlines()
    assert lines[-3:] == ["False False False", "{b'me'}", "True {b'me'}"]


@pytest.mark.parametrize("releaser", ["loser", "third"])
def test_releasing_a_lost_lock_does_not_free_another_thread(start: Start, releaser: str) -> None:
    lock, rival = start(b"one").get_lock(b"lock"), start(b"two").get_lock(b"lock")
    with ThreadPoolExecutor(1) as loser, ThreadPoolExecutor(1) as third:
        assert loser.submit(lock.acquire).result()
        rival.break_()
        assert lock.acquire()
        assert not loser.submit(lock.is_still_owner).result()
        assert not (loser if releaser == "loser" else third).submit(lock.release).result()
        assert not rival.acquire(blocking=False)
        assert third.submit(lock.release).result()
    assert rival.acquire(blocking=False)


def test_groups_and_locks_come_back_after_a_purge(
    start: Start, paxoskv_cluster: LocalCluster
) -> None:
    one = start(b"one", 60)
    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        for _ in range(2):
            with one.get_lock(b"lock"):
                one.join_group_create(b"group")
                assert one.get_members(b"group").get() == {b"one"}
            one.leave_group(b"group").get()
            one.delete_group(b"group").get()
            assert kv.purge("tooz", enable=True) == 3
