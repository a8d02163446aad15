"""Freeze what the installed release stores, as ``RELEASE-ENGINE.tar.xz`` beside this file.

Run this once for each engine, on Linux, with a Python that has the release and its extra ``tls``.
RocksDB writes the host's name into its tables, so the run needs a neutral name:

    unshare -ru sh -c 'hostname localhost && python -P tests/frozen/make.py sqlite'

An archive has ``expected.json``, and those of these things that its release could make:

- ``cluster/1`` to ``cluster/3``: members that were killed, with their last writes only in journals;
- ``backup`` and ``export`` of that cluster, without the key "last";
- ``joined``: the only member of another cluster, which has replaced the first one;
- ``volume``: a member that was killed just before ``bootstrap --from backup`` launched it;
- ``unfinished``: a member that was killed with two open transactions, of which one is decided;
- ``tls``: CAs and certificates. They have longer lives than usual, so that no test sees them end.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import trio

import paxoskv
from paxoskv import sync

RELEASE = tuple(int(each) for each in paxoskv.__version__.split(".")[:2])
TTL = 1e6
VALUES = {
    "plain": [None, True, -1, 2**64, -0.0, 1.0, "zwölf \U0001f980", {"a": [b"\xff"]}],
    "date": datetime(2024, 2, 29, 12, 30, 15, 250_000, UTC),
    "large": "v" * 5000,
    "schlüssel/鍵": 1,
    "app/a": "for a limited certificate",
    "jobs/a": "a job",
}
LONG_LIVES = (
    "m._CLOCK_SKEW = m.timedelta(days=10**4); m._LIFETIME = m.timedelta(days=10**5);"
    "m._CA_LIFETIME = 2 * m._LIFETIME"
)
cleanup = ExitStack()


def command(line: str, patch: tuple[str, str] | None = None) -> list[str]:
    """Return a command of paxoskv. A patch is the name of a file, and code for its module ``m``."""
    code = ""
    if patch:
        package = Path(paxoskv.__file__).parent
        (file,) = package.rglob(patch[0])
        code = f"import {'.'.join(file.relative_to(package.parent).parts)[:-3]} as m; {patch[1]};"
    return [
        sys.executable,
        "-P",
        "-c",
        f"{code}import runpy; runpy.run_module('paxoskv')",
        *line.split(),
    ]


def run(line: str, patch: tuple[str, str] | None = None) -> str:
    return subprocess.check_output(command(line, patch), text=True)


def start(line: str, patch: tuple[str, str] | None = None) -> subprocess.Popen[str]:
    process = subprocess.Popen(command(line, patch), stderr=subprocess.PIPE, text=True)
    cleanup.callback(process.kill)
    assert any("listening on" in each or "waits" in each for each in process.stderr)
    return process


def stop(*processes: subprocess.Popen[str], cleanly: bool) -> None:
    for process in processes:
        process.terminate() if cleanly else process.kill()
    assert {process.wait() for process in processes} == {0 if cleanly else -9}


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def hold(cluster: str, call: str, *arguments: Any) -> None:
    """Let a client of its own enter a block, or wait for it, until the cluster is killed."""

    def stay() -> None:
        with (
            suppress(paxoskv.Unavailable),
            sync.open_kv([cluster]) as kv,
            getattr(kv, call)(*arguments, ttl=TTL),
        ):
            threading.Event().wait()

    threading.Thread(target=stay, daemon=True).start()
    time.sleep(1)


def use_gateway(cluster: str) -> dict[str, str]:
    """Make a token and a session, and let that hold a key."""
    secret, address = run(f"token add web --write web/ --cluster {cluster}").strip(), free_address()
    gateway = start(f"gateway --listen {address} --cluster {cluster}")

    def put(path: str, body: bytes) -> Any:
        url, headers = f"http://{address}/v1/{path}", {"X-Consul-Token": secret}
        request = urllib.request.Request(url, body, headers, method="PUT")
        return json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))

    session = put("session/create", b'{"Name": "old", "TTL": "86400s", "LockDelay": "0s"}')["ID"]
    assert put(f"kv/web/held?acquire={session}&flags=7", b"held")
    assert put("kv/web/free?flags=8", b"free")
    stop(gateway, cleanly=True)
    return {"secret": secret, "session": session}


def replace_a_member() -> str:
    old, new = free_address(), free_address()
    run(f"init ../first {old}")
    start("serve ../first/1")
    run(f"put before 1 --cluster {old}")
    run(f"join joined {new} --cluster {old}")
    member = start("serve joined")
    run(f"members --add {new} --remove {old} --cluster {old}")
    run(f"put after 2 --cluster {new}")
    stop(member, cleanly=False)
    return new


def interrupt_bootstrap() -> None:
    address, dies = free_address(), "m.DiskVolume.launch = lambda _: m.os._exit(0)"
    member = start(f"start volume --address {address} --cluster {address}", ("volume.py", dies))
    cleanup.callback(subprocess.Popen(command(f"bootstrap --from backup --cluster {address}")).kill)
    assert member.wait(60) == 0


def move(kv: sync.KV, name: str) -> None:
    """Write 9 to the key NAME/a and 1 to NAME/b, in a transaction."""
    kv.transact([], lambda _: {f"{name}/a": paxoskv.Put(9), f"{name}/b": paxoskv.Put(1)})


def interrupt_transactions() -> None:
    """Kill a member while one transaction has only staged its values, and one has its record."""
    from paxoskv.transactions._attempt import Attempt

    address, decide, stuck = free_address(), Attempt._decide, threading.Semaphore(0)
    run(f"init ../bank {address}")
    Path("../bank/1").rename("unfinished")
    member = start("serve unfinished")

    async def decide_and_hang(self: Attempt, *arguments: Any) -> Any:
        if not self._is_committed:
            staged = await decide(self, *arguments)
            if "decided/a" in staged:
                return staged
        stuck.release()
        return await trio.sleep_forever()

    def begin(name: str) -> None:
        with suppress(paxoskv.Unavailable):
            move(kv, name)

    kv = sync.connect(address)
    for name in "decided", "staged":
        kv.transact([], lambda _, key=f"{name}/a": {key: paxoskv.Put(10)})
    with mock.patch.object(Attempt, "_decide", decide_and_hang):
        for name in "decided", "staged":
            threading.Thread(target=begin, args=[name], daemon=True).start()
        assert all(stuck.acquire(timeout=5) for _ in range(2))
        stop(member, cleanly=False)


def write() -> dict[str, Any]:
    """Make the files of an archive in the current directory, and return what to expect there."""
    expected: dict[str, Any] = {"joined": replace_a_member()}
    if RELEASE >= (0, 16):
        interrupt_transactions()
    cluster, *others = (free_address() for _ in range(3))
    run(f"init cluster {cluster} {' '.join(others)}")
    members = [start(f"serve cluster/{number}") for number in "123"]
    with sync.open_kv([cluster], timeout=60) as kv:
        for key, value in [*VALUES.items(), *(("versions", each) for each in range(20))]:
            kv.put(key, value)
        kv.put("expires", "late", ttl=TTL)
        for key in "deleted", "purged/a":
            kv.put(key, "gone")
            kv.delete(key)
        if RELEASE >= (0, 6):
            run(f"purge purged/ --enable --cluster {cluster}")
        if RELEASE >= (0, 16):
            move(kv, "bank")
        time.sleep(5)  # for the timer of "expires"
        stop(*members, cleanly=True)
        members = [start(f"serve cluster/{number}") for number in "123"]
        kv.put("versions", 20)
        hold(cluster, "keep", "kept", "alive")
        for _ in range(2):  # a holder, and a waiter
            hold(cluster, "lock", "lock")
        for _ in range(3 if RELEASE >= (0, 5) else 0):  # two holders, and a waiter
            hold(cluster, "semaphore", "pool", 2)
        if RELEASE >= (0, 8):
            hold(cluster, "claim", "jobs/")
        if RELEASE >= (0, 4):
            expected |= use_gateway(cluster)
            Path("export").write_text(run(f"export --cluster {cluster}"))
        if RELEASE >= (0, 3):
            run(f"backup backup --cluster {cluster}")
        if RELEASE >= (0, 5):
            interrupt_bootstrap()
            run("cert tls 127.0.0.1 admin", ("_authority.py", LONG_LIVES))
        if RELEASE >= (0, 6):
            run("cert tls app --read app/", ("_authority.py", LONG_LIVES))
        last = kv.put("last", "only in the journals").val.encode()
        expected["live"] = {each.key: [each.ver, repr(each.val), each.ttl] for each in kv.scan("")}
        stop(*members, cleanly=False)
    for directory in Path("cluster").iterdir():
        files = [each for each in directory.rglob("*") if each.is_file()]
        found = {each.name[:7] for each in files if last in each.read_bytes()}
        assert found == {"journal"}, f"{directory} has nothing to replay; try again"
    return expected


def main(engine: str) -> None:
    archive = Path(__file__).resolve().with_name(f"{paxoskv.__version__}-{engine}.tar.xz")
    assert not archive.exists(), "an archive is never made again"
    assert socket.gethostname() == "localhost"
    os.environ["PAXOSKV_ENGINE"] = engine
    with tempfile.TemporaryDirectory() as scratch, cleanup:
        Path(scratch, "archive").mkdir()
        os.chdir(Path(scratch, "archive"))
        Path("expected.json").write_text(json.dumps(write(), indent=1))
        for journal in Path().rglob("journal-?"):  # with holes, it is quick to unpack
            subprocess.check_call(["fallocate", "--dig-holes", journal])
        options = (
            "--sparse --sort=name --exclude=LOG* --owner=0 --group=0 --numeric-owner --mtime=@0"
        )
        subprocess.check_call(["tar", *options.split(), "-cJf", archive, *sorted(Path().iterdir())])


if __name__ == "__main__":
    main(sys.argv[1])
