"""The guard of ``paxoskv lock`` kills everything that a command has started."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from paxoskv import sync
from tests.support.waiting import eventually

WORKER = """
import ctypes, os, threading, time
threading.Thread(target=time.sleep, args=[100]).start()
print(os.getpid(), flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""


WITHOUT_ADOPTION = """
import sys, types, paxoskv._start, paxoskv.tools.cli._guard as guard
guard.sys = types.SimpleNamespace(**vars(sys) | {"platform": "darwin"})
paxoskv._start.main()
"""


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGSTOP], ids=["forwarded", "expired"])
def test_the_child_of_a_shell_is_killed_where_orphans_cannot_be_adopted(
    number: signal.Signals, paxoskv_cluster: sync.LocalCluster
) -> None:
    command = ["sh", "-c", "sleep 100 & echo $!; wait"]
    with subprocess.Popen(
        [sys.executable, "-c", WITHOUT_ADOPTION, "lock", "foo", "--ttl=6", "--", *command],
        env=os.environ | {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses)},
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdout is not None
        try:
            worker = holder.stdout.readline().decode().strip()
            holder.send_signal(number)
            with sync.open_kv(paxoskv_cluster.addresses) as kv, kv.lock("foo", wait=30):
                state = subprocess.run(["ps", "-o", "state=", "-p", worker], capture_output=True)
        finally:
            holder.kill()
    if state.stdout.strip()[:1] not in (b"", b"Z"):
        os.kill(int(worker), signal.SIGKILL)
        pytest.fail("the worker has outlived the lock")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows such a process as a zombie")
def test_a_process_whose_first_thread_has_ended_is_killed(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    command = ["sh", "-c", '"$0" -c "$1" & wait', sys.executable, WORKER]
    with subprocess.Popen(
        [sys.executable, "-m", "paxoskv", "lock", "foo", "--", *command],
        env=os.environ | {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses)},
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdout is not None
        try:
            worker = int(holder.stdout.readline())
            trio.run(eventually, lambda: ") Z " in Path(f"/proc/{worker}/stat").read_text())
        finally:
            holder.kill()
        ended, _, _ = select.select([holder.stdout], [], [], 20)  # when nobody has the pipe open
        if not ended:
            os.kill(worker, signal.SIGKILL)
        assert ended, "the worker has outlived the lock"
