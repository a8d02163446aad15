"""``backup``: the time, CPU time and peak memory of a backup and a restore.

An idle cluster is backed up. Then its members are killed, ``backup --from`` reads two of their
directories, and the first backup is restored into three new directories.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio

from bench.harness.cluster import PAXOSKV, Acceptor, free_addresses, start_acceptor
from bench.harness.progress import shown
from bench.harness.usage import cpu_time, memory
from bench.workloads.keys import TIMEOUT, key
from paxoskv import open_kv

from .growth import VALUE

MIB = 2**20


async def measure_backup(acceptors: list[Acceptor], keys: int) -> dict[str, Any]:
    """Back up a cluster of three, then two of its directories, and restore three members.

    Args:
        acceptors: the members. They are killed, started again, and replaced in this list.
        keys: how many keys they have.

    Returns:
        ``keys``; the size of the ``file`` in MiB; the members' CPU time during the backup, in
        seconds (``serving``); and for each of ``backup``, ``rescue`` (which is ``backup --from``)
        and ``restore`` what :func:`_run` returns.
    """
    first, second, _ = acceptors
    with TemporaryDirectory() as scratch:
        file, rescued, new = (Path(scratch, name) for name in ("backup", "rescued", "new"))
        serving = -sum(cpu_time(each.process.pid) for each in acceptors)
        figures = await _run("backup", "backup", file, f"--cluster={first.address}")
        serving += sum(cpu_time(each.process.pid) for each in acceptors)
        for each in acceptors:
            await each.kill()
        survivors = f"--from={first.directory}", f"--from={second.directory}"
        figures |= await _run("rescue", "backup", rescued, *survivors)
        addresses = [*map(str, free_addresses(3))]
        figures |= await _run("restore", "restore", file, new, *addresses)
        await _check([new / "2", new / "3"], addresses, keys)
        figures["file"] = file.stat().st_size / MIB
    for index, each in enumerate(acceptors):
        acceptors[index] = await each.start_again()
    return {"keys": keys, "serving": serving, **figures}


async def _check(directories: Sequence[Path], addresses: Sequence[str], keys: int) -> None:
    """Run restored members, and raise :exc:`RuntimeError` if they lack one of a hundred keys."""
    started: list[Acceptor] = []
    try:
        for directory in directories:
            acceptor = await start_acceptor(directory)
            started.append(acceptor)  # now, so that it ends even if the next does not start
        async with open_kv(addresses, timeout=TIMEOUT) as kv:
            for number in range(0, keys, max(keys // 100, 1)):
                entry = await kv.get(key(number))
                if entry is None or entry.val != VALUE:
                    raise RuntimeError(f"the restored cluster lacks {key(number)}")
    finally:
        with trio.CancelScope(shield=True):
            for acceptor in started:
                await acceptor.kill()


async def _run(name: str, *arguments: str | Path) -> dict[str, float]:
    """Run a command. Return its seconds as ``name``, its CPU seconds and its peak MiB."""
    began = trio.current_time()
    cpu = peak = 0.0

    async def run(task_status: trio.TaskStatus[trio.Process]) -> None:
        await trio.run_process(
            [*PAXOSKV, *arguments],
            stdout=subprocess.DEVNULL,
            capture_stderr=True,
            task_status=task_status,
        )

    async with shown(lambda: f"{name}: {peak:.0f} MiB"), trio.open_nursery() as nursery:
        process = await nursery.start(run)
        while process.poll() is None:  # /proc forgets a process that has ended
            cpu = max(cpu, cpu_time(process.pid))
            peak = max(peak, memory(process.pid, peak=True) / MIB)
            await trio.sleep(0.02)
    return {name: trio.current_time() - began, f"{name}_cpu": cpu, f"{name}_peak": peak}
