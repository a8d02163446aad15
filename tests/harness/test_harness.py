"""A test takes the same path again, a failure can be repeated, and lag exposes a race."""

from __future__ import annotations

import os
import random
import secrets
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

from . import clock
from .lag import delay_member_process

EXAMPLES = """
import pytest, trio
from paxoskv import open_kv, open_local_cluster
from paxoskv._base.identity import new_id
from paxoskv._base.tasks import map_concurrently
from tests.support.network import network

async def duel():
    async def write(name):
        async with open_kv(cluster.addresses, courtesy=False) as kv:
            return [((await kv.put("k", name)).ver, trio.current_time()) for _ in range(5)]

    async with open_local_cluster(3) as cluster:
        return await map_concurrently(write, "abc")

async def test_earlier():
    await duel()

@pytest.mark.parametrize("_", ["it's odd"])
async def test_duel(_):
    print("path", new_id().hex(), await duel())
    assert False

async def test_race():
    async with network() as members, open_kv([members[0].address], fast=False) as kv:
        await trio.sleep(1)
        await kv.put("k", 1)
        await trio.sleep(0.04)
        assert [each.host.known("k") for each in members] == [0, 0, 0]
"""


@pytest.fixture
def shell(tmp_path):
    """Return a function that runs a command beside the examples, and returns its lines."""
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    (tmp_path / "pytest.ini").write_text(
        "[pytest]\ntrio_mode = true\naddopts = -p tests.harness.plugin"
    )
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTHONHASHSEED": "5"}

    def run(command):
        command = command.replace("pytest", f"{shlex.quote(sys.executable)} -m pytest")
        done = subprocess.run(["sh", "-c", command], cwd=tmp_path, env=env, capture_output=True)
        return done.stdout.decode().splitlines()

    return run


def only(lines, start):
    (line,) = [each for each in lines if each.startswith(start)]
    return line


@pytest.mark.slow
def test_the_printed_command_repeats_a_failure_and_another_seed_does_not(shell):
    first = shell("pytest --seed 7")
    command = only(first, "PYTHONHASHSEED=5 ")
    again, other = shell(command), shell(f"{command} --seed 8")
    assert "passed" not in again[-1]
    assert only(first, "path ") == only(again, "path ") != only(other, "path ")


@pytest.mark.slow
def test_lag_fails_a_test_that_takes_a_quorum_for_all_members(shell):
    assert "1 passed" in shell("pytest -k test_race")[-1]
    lines = shell("pytest -k test_race --lag 2")
    assert "[0, -1, 0] == [0, 0, 0]" in str(lines)
    assert "--lag=2" in only(lines, "PYTHONHASHSEED=5 ")


@pytest.mark.processes
@pytest.mark.parametrize(("command", "is_late"), [("serve", True), ("start", True), ("get", False)])
def test_lag_reaches_members_in_other_processes(monkeypatch, tmp_path, command, is_late):
    delay_member_process(monkeypatch, 1, tmp_path)
    code = "from paxoskv.member.server.server import Connection; print(Connection._handle_data)"
    output = subprocess.check_output([sys.executable, "-c", code, command], text=True)
    assert ("handle_late" in output) == is_late


def test_each_generator_still_has_its_own_numbers():
    assert random.Random().random() != random.Random().random()
    assert secrets.token_bytes() != secrets.token_bytes()
    assert random.Random(1).random() == random.Random(1).random()


async def test_a_busy_machine_costs_no_time_and_a_long_wait_no_patience():
    with trio.fail_after(0.001):
        time.sleep(0.01)  # noqa: ASYNC251
        await trio.to_thread.run_sync(time.sleep, 0.01)
    await trio.sleep(3600)


async def test_time_is_real_while_a_process_runs_or_a_thread_needs_the_loop(monkeypatch):
    def sleep_twice():
        trio.from_thread.run(trio.sleep, 0.01)
        time.sleep(0.01)

    monkeypatch.setattr(clock, "THREAD_WAIT", 0.01)
    with trio.fail_after(100):
        await trio.to_thread.run_sync(sleep_twice)
        await trio.run_process(["sleep", "0.1"])
    await trio.sleep(3600)
