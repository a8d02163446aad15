"""Locks, Ctrl-C, the pytest plugin, and the manual's programs."""

from __future__ import annotations

import os
import re
import signal
import time
from pathlib import Path

import pytest

from .shell import Shell
from .wine import ROOT

pytestmark = pytest.mark.release


def printed(page: str, words: str) -> str:
    """Return the first Python example of a page that contains some words."""
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return next(each for each in blocks if words in each)


def test_the_first_examples(installed: Shell, tmp_path: Path) -> None:
    shell = installed._replace(folder=tmp_path)
    with shell.start("paxoskv", "dev", "--port=0") as dev:
        addresses = dev.line().split('"')[1]
        program = printed("README.md", "transact").replace("127.0.0.1:3331", addresses)
        assert shell.run("python", "-c", program).split() == [b"second"]
    assert shell.run("python", ROOT / "docs/examples/tiny_paxos.py").count(b" wins") == 2


def test_the_tutorial(installed: Shell, tmp_path: Path) -> None:
    shell = installed._replace(folder=tmp_path)
    with shell.start("paxoskv", "dev", "--port=0") as dev:
        addresses = dev.line().split('"')[1]
        shell = shell.given(PAXOSKV_CLUSTER=addresses)

        def program(name: str) -> tuple[str, ...]:
            text = printed("docs/tutorial.md", f"# {name}.py")
            text, count = re.subn("MEMBERS = .*", f"MEMBERS = {addresses.split(',')}", text)
            assert count == 1
            return "python", "-uc", text

        for color in "red", "green":
            shell.run("paxoskv", "put", "color", color)
        assert b"ver=2, val='blue'" in shell.run(*program("paint"))
        shell.run(*program("count"))
        assert shell.run("paxoskv", "get", "visits", "--raw") == b"100"
        with shell.start(*program("follow")) as follower:
            assert follower.line() == "the color is blue"
            shell.run("paxoskv", "put", "color", "black")
            assert follower.line() == "the color is black"
        assert shell.run(*program("report")).split() == [b"begin", b"end"]


WORKER = """
with paxoskv.sync.open_kv() as kv:
    kv.put("jobs/1", "done")
    work(kv, lambda val: (signal.raise_signal(signal.SIGTERM), print(val)))
    assert not kv.get("jobs/1")
"""


def test_the_printed_worker(windows: Shell) -> None:
    worker = printed("docs/applications.md", "def on_sigterm") + WORKER
    assert windows.run("python", "-c", worker).split() == [b"done"]


OUTAGE = """
import paxoskv, pytest

def test_an_outage(paxoskv_cluster, paxoskv_environment):
    with paxoskv.sync.open_kv() as kv:
        paxoskv_cluster.stop(0)
        assert kv.add("visits") == 1
        paxoskv_cluster.stop(1)
        with pytest.raises(paxoskv.Unavailable):
            kv.with_timeout(0.3).get("visits")
        paxoskv_cluster.start(0)
        assert kv.get("visits").val == 1
"""


def test_the_pytest_plugin(windows: Shell) -> None:
    (windows.folder / "test_outage.py").write_text(OUTAGE)
    assert b"1 passed" in windows.run("python", "-m", "pytest")


COUNTERS = """
import multiprocessing, paxoskv

def count(barrier):
    with paxoskv.sync.open_kv() as kv:
        barrier.wait()
        for _ in range(10):
            with kv.lock("counting"):
                kv.put("count", kv.get("count").val + 1)

if __name__ == "__main__":
    barrier = multiprocessing.Barrier(2)
    multiprocessing.Process(target=count, args=[barrier]).start()
    count(barrier)
"""


def test_a_lock_excludes_a_spawned_process(windows: Shell, linux: Shell) -> None:
    (windows.folder / "counters.py").write_text(COUNTERS)
    linux.run("paxoskv", "put", "count", "0")
    windows.run("python", "counters.py")
    assert linux.run("paxoskv", "get", "count", "--raw") == b"20"


HOLDER = """
import freezegun
freezegun.freeze_time("2020-01-01").start()
import paxoskv
with paxoskv.sync.open_kv() as kv, kv.lock("held", ttl=5) as held:
    print(held.lost)
    input()
    print(held.lost, paxoskv.leases.now() > held.until)
"""


def test_a_paused_holder_knows_of_its_loss_with_time_frozen(windows: Shell, linux: Shell) -> None:
    with windows.start("python", "-uc", HOLDER) as holder:
        assert holder.line() == "False"
        os.killpg(holder.pid, signal.SIGSTOP)
        linux.run("paxoskv", "lock", "held", "--", "true")
        os.write(holder.stdin.fileno(), b"\n")
        os.killpg(holder.pid, signal.SIGCONT)
        assert holder.line() == "True True"


CLOCK = """
import freezegun, sys
freezegun.freeze_time("2020-01-01").start()
import paxoskv
for _ in sys.stdin:
    print(paxoskv.leases.now())
"""


def test_the_clock_counts_seconds_with_time_frozen(windows: Shell) -> None:
    with windows.start("python", "-uc", CLOCK) as clock:

        def read() -> tuple[float, float, float]:
            before = time.monotonic()
            os.write(clock.stdin.fileno(), b"\n")
            return before, float(clock.line()), time.monotonic()

        read()  # this one waits for the imports
        asked, first, answered = read()
        time.sleep(1)
        asked_again, second, answered_again = read()
    # A busy machine only widens these bounds.
    assert 0.95 * (asked_again - answered) < second - first < 1.05 * (answered_again - asked)


WAITER = """
import paxoskv, threading
with paxoskv.sync.open_kv() as kv, kv.lock("waiter", ttl=600):
    threading.Timer(1, print, ["waits"]).start()
    next(kv.watch("never"))
"""


def test_ctrl_c_interrupts_a_blocking_call(windows: Shell, linux: Shell) -> None:
    with windows.start("python", "-uc", WAITER) as waiter:
        assert waiter.line() == "waits"
        waiter.press_ctrl_c()
        assert b"KeyboardInterrupt" in waiter.stderr.read()
    linux.run("paxoskv", "contenders", "waiter", code=1)  # it has released its lock


DURABLE = """
import pathlib, paxoskv, pytest
from paxoskv._base.identity import Address, new_cluster
from paxoskv.member.founding.volume import hold_volume
from paxoskv.member.storage.creation import init_cluster, init_member
from paxoskv.member.storage.directory import hold_directory

path, addresses = pathlib.Path("data"), [Address("127.0.0.1", 3331)]
for call in (
    lambda: init_cluster(path, addresses),
    lambda: init_member(path, *new_cluster(addresses)),
    hold_directory(path).__enter__,
    hold_volume(path).__enter__,
):
    with pytest.raises(paxoskv.PaxosKVError, match="WSL or Docker"):
        call()
"""


def test_the_library_refuses_data_directories(windows: Shell) -> None:
    windows.run("python", "-c", DURABLE)
    assert not [*windows.folder.iterdir()]
