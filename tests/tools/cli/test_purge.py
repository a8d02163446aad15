"""``paxoskv purge``, and the same call for threads and asyncio."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys

import pytest

from paxoskv import aio, sync

from .shell import command


@pytest.mark.heavy
def test_the_command(paxoskv_cluster):
    def run(*args, timeout=60, **options):
        return command(*args, f"--timeout={timeout}", cluster=paxoskv_cluster.addresses, **options)

    assert run("put", "jobs/1", "x").code == run("delete", "jobs/1").code == 0
    for args, reason in (["jobs/"], "Compacted"), (["", "--enable"], "empty"):
        done = run("purge", *args)
        assert (done.code, reason in done.error) == (6, True)
    assert run("purge", "jobs/", "--dry-run")[:2] == (0, b"would purge 1 deleted key\n")
    assert "purged" not in run("status").json[0]
    assert run("purge", "jobs/", "--enable")[:2] == (0, b"purged 1 deleted key\n")
    assert run("purge", "jobs/")[:2] == (0, b"purged 0 deleted keys\n")
    assert run("purge", "jobs/", "--json").json == [{"prefix": "jobs/", "purged": 0}]
    assert run("purge", "jobs/", "--json", "--dry-run").json[0]["dry_run"]
    for prefix, doubt in ("jobs/*", "no wildcard"), ("jobs/,locks/", "repeat the command"):
        done = run("purge", prefix)
        assert (done.code, doubt in done.error) == (0, True)
    assert "not enabled for this prefix, but for 'jobs/'." in run("purge", "jobs").error
    assert run("status").json[0]["purged"] == ["jobs/"]
    assert b"purging is enabled for 'jobs/'" in run("status", terminal="utf-8").output
    done = run("set", "jobs/1", "0", "x")
    assert (done.code, "use create" in done.error) == (5, True)
    paxoskv_cluster.stop(2)
    assert run("purge", "jobs/", timeout=0.2).code == 4


_SIGNALLED_IN_A_STEP = """
import signal, trio
from paxoskv.tools.cli import main
from paxoskv.client.admin import purging

async def decide(*_):
    signal.raise_signal({number})
    await trio.sleep_forever()

async def end_step(*args, real=purging.end_step):
    await real(*args)
    print("aborted", flush=True)

signal.signal(signal.SIGINT, signal.default_int_handler)
purging.decide, purging.end_step = decide, end_step
main()
"""


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_aborts_the_step_and_says_what_to_do(paxoskv_cluster, number):
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        kv.purge("jobs/", enable=True)
        kv.delete("jobs/1", 2)
        program = sys.executable, "-c", _SIGNALLED_IN_A_STEP.format(number=int(number))
        args = "purge", "jobs/", "--timeout=60", "--cluster", paxoskv_cluster.addresses[0]
        done = subprocess.run([*program, *args], capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout) == (-number, "aborted\n")
        assert "run the same command again" in done.stderr
        assert kv.purge("jobs/") == 1


def test_a_restore_says_that_purging_is_disabled(paxoskv_cluster, tmp_path):
    file = str(tmp_path / "backup")
    assert command("backup", file, "--timeout=60", cluster=paxoskv_cluster.addresses).code == 0
    done = command("restore", file, str(tmp_path / "new"), "127.0.0.1:1")
    assert "purging must be enabled again" in done.error


def test_supersedes_says_that_it_cannot_read_standard_input():
    done = command("inspect", "new", "--supersedes", "-")
    assert (done.code, "standard input" in done.error) == (2, True)


def test_threads_and_asyncio(paxoskv_cluster):
    async def purge():
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
            return await kv.purge("b", enable=True)

    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        for key in "ab":
            kv.delete(key, 0)
        assert kv.purge("a", enable=True) == asyncio.run(purge()) == 1


def test_the_list_of_commands_shows_its_whole_summary():
    assert b"Forget the deleted and expired keys with a prefix.\n" in command("--help").output
