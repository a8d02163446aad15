"""Make the archives that lie here: clusters of format 4, as the release that wrote it left them.

That is release 0.1.0, commit df6a9c8. Run this with a Python that has it installed:

    python tests/member/storage/format4/make.py

Each archive has the data directories ``1``, ``2`` and ``3`` of the acceptors of one cluster, and
``expected.json``, which says what that release finds in them:

- ``acceptors``: for each directory what the acceptor remembers, by key: its summary (``top``,
  ``floor``, ``chosen``), and its ``registers`` by version (``promised``, ``voted``, ``chosen``).
- ``reads``: what a client of the three must read, by key and version. These are the newest versions
  that a writer was told of, and others may exist. But a key with no version here has none at all.

Bytes are in hexadecimal, values in CBOR; a value that is null is a tombstone.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta, timezone
from itertools import count
from pathlib import Path
from typing import Any

import trio
from paxoskv.storage.directory import hold_directory
from paxoskv.storage.disk import FORMAT, Database

from paxoskv import KV, Entry, byhand, open_kv
from paxoskv._base.identity import Address
from paxoskv.member.acceptor.host import HINT_FLUSH_INTERVAL
from paxoskv.status import cluster_status
from paxoskv.values import encode_value

assert FORMAT == 4, "this needs release 0.1.0"

HERE = Path(__file__).parent
ACCEPTORS = (1, 2, 3)
READS = 8  # of each key; an acceptor keeps 16 versions, and some may follow that nobody was told of

VALUES: dict[str, object] = {
    "none": None,
    "bool": [True, False],
    "int": [0, -1, 2**53, 2**64, -(2**200)],
    "float": [0.5, -0.0, 1e300, float("inf")],
    "datetime": [
        datetime(2024, 2, 29, 12, 30, 15, 250_000, UTC),
        datetime(1969, 7, 20, tzinfo=timezone(timedelta(hours=-4))),
    ],
    "str": ["", "zwölf Boxkämpfer", "\U0001f980\0"],
    "bytes": bytes(range(256)),
    "nested": {"a": [1, [2, [3, {"b": None}]]], "c": {b"d": {}}},
    "large": b"ab" * (2**19 - 50),
    "schlüssel/鍵/\U0001f511": "a name beyond ASCII",
    "k" * 1024: "the longest name",
    "é" * 512: "the longest name beyond ASCII",
}


class Cluster:
    """The acceptors of a cluster, each a process of its own, and what writers were told.

    Args:
        directories: their data directories.
    """

    def __init__(self, directories: Sequence[Path]) -> None:
        self.directories = dict(zip(ACCEPTORS, directories, strict=True))
        with hold_directory(directories[0]) as held:
            self.addresses = [str(member.address) for member in held.identity.members]
        self.told: defaultdict[str, dict[int, bytes | None]] = defaultdict(dict)
        self._processes: dict[int, subprocess.Popen[str]] = {}

    def start(self, *numbers: int) -> None:
        """Start acceptors, and wait until they listen."""
        for number in numbers:
            process = self._processes[number] = subprocess.Popen(
                # -P: the installed release, and not what lies in the current directory
                [sys.executable, "-P", "-m", "paxoskv", "serve", self.directories[number]],
                stderr=subprocess.PIPE,
                text=True,
            )
            assert process.stderr is not None
            said = []
            for line in process.stderr:
                said.append(line)
                if line.startswith("listening on "):
                    break
            else:
                raise RuntimeError("".join(said))

    def end(self, how: signal.Signals, *numbers: int) -> None:
        """Send acceptors a signal that ends them, and wait for their end."""
        ended = [self._processes.pop(number) for number in numbers]
        for process in ended:
            process.send_signal(how)
        for process in ended:
            process.wait()

    def close(self) -> None:
        """Kill the acceptors that still run."""
        self.end(signal.SIGKILL, *self._processes)

    def note(self, entry: Entry | None) -> None:
        """Note what a writer was told to be chosen."""
        assert entry is not None
        self.told[entry.key][entry.ver] = None if entry.deleted else encode_value(entry.val)

    async def all_caught_up(self) -> None:
        """Wait until all acceptors know as many keys."""
        with trio.fail_after(30):
            while True:
                status = await cluster_status(self.addresses, 5.0)
                if len({each.keys for each in status.acceptors}) == 1:
                    break
                await trio.sleep(0.1)


# --- The clusters. Each function returns whether the kills came when they were to come. -----


async def killed(cluster: Cluster) -> bool:
    """All three are killed in the middle of writes of every kind. One was away before."""
    cluster.start(*ACCEPTORS)
    async with open_kv(cluster.addresses) as kv:
        for key, value in VALUES.items():
            cluster.note(await kv.put(key, value))
        for number in range(40):
            cluster.note(await kv.put("forty versions", number))
        cluster.end(signal.SIGKILL, 3)
        for ver in (3, 4, 70, 5000, 2**53 - 1):
            cluster.note(await kv.set("gaps", ver, f"version {ver}"))
        for value in ("first", "second"):
            cluster.note(await kv.put("deleted", value))
        cluster.note(await kv.delete("deleted"))
        cluster.start(3)
        await cluster.all_caught_up()
        await leave_unfinished(cluster)
        cluster.note(await kv.put("promise above", "there"))
        async with byhand.open_proposer(cluster.addresses, "promise above", 9) as x:
            await x.prepare(1)
        async with open_kv(cluster.addresses) as other, trio.open_nursery() as nursery:
            write_everything(cluster, (kv, other), nursery)
            await trio.sleep(0.25)
            cluster.end(signal.SIGKILL, *ACCEPTORS)
            nursery.cancel_scope.cancel()
    return all(forms_of(directory)[b"b"] for directory in cluster.directories.values())


async def leave_unfinished(cluster: Cluster) -> None:
    """Leave promises and votes by hand, at ballots above 0."""

    def propose(key: str, ver: int = 0) -> Any:
        return byhand.open_proposer(cluster.addresses, key, ver)

    async with propose("only promised", 2) as x:
        await x.prepare(3)
    cluster.told["only promised"] = {}
    async with propose("one vote") as x:
        await x.prepare(2)
        await x.accept("x", acceptors=[0])
    async with propose("two votes", 4) as x:  # so it is chosen, but nobody knows
        await x.prepare(2)
        assert (await x.accept("x", acceptors=[0, 1])).chosen
    cluster.note(Entry("two votes", 4, "x"))
    async with propose("duel") as x, propose("duel") as y:
        await x.prepare(1, acceptors=[0, 1])
        await x.accept("x", acceptors=[0])
        await y.prepare(2, acceptors=[1, 2])
        await y.accept("y", acceptors=[1])
        await x.prepare(3)


def write_everything(cluster: Cluster, clients: tuple[KV, KV], nursery: trio.Nursery) -> None:
    """Start tasks that write without end: by each call, to keys of their own and to one of all."""
    kv, other = clients

    async def again(write: Callable[[int], Awaitable[Entry | None]]) -> None:
        for number in count():
            cluster.note(await write(number))

    async def by_hand() -> None:
        for number in count():
            async with byhand.open_proposer(cluster.addresses, "by hand", number) as x:
                await x.prepare(1 + number % 3)
                await x.accept(number)

    def put_new(task: int) -> Callable[[int], Awaitable[Entry]]:
        return lambda number: kv.put(f"new {task}/{number}", number)

    async def put_and_delete(number: int) -> Entry | None:
        return await (kv.delete("comes and goes") if number % 2 else kv.put("comes and goes", 1))

    nursery.start_soon(again, lambda number: kv.set("set", number, number))
    nursery.start_soon(again, lambda number: kv.put("put", number))
    nursery.start_soon(again, lambda _: kv.update("update", lambda last: (last or 0) + 1))
    nursery.start_soon(again, put_and_delete)
    nursery.start_soon(again, lambda number: kv.put("put large", "x" * 9_000 + str(number)))
    nursery.start_soon(again, lambda number: kv.propose("proposed by two", number, "one"))
    nursery.start_soon(again, lambda number: other.propose("proposed by two", number, "other"))
    nursery.start_soon(by_hand)
    for task in range(8):
        nursery.start_soon(again, put_new(task))


async def bundled(cluster: Cluster) -> bool:
    """All three are killed right after a few puts, whose votes are all still in bundles."""
    before = {"none before": 0, "one before": 1, "many before": 20, "to delete": 1}
    cluster.start(*ACCEPTORS)
    async with open_kv(cluster.addresses) as kv:

        async def write(key: str, number: int) -> None:
            deletes = key == "to delete" and number % 2
            cluster.note(await (kv.delete(key) if deletes else kv.put(key, number)))

        for key, versions in before.items():
            for number in range(versions):
                await write(key, number)
        await trio.sleep(2 * HINT_FLUSH_INTERVAL)  # until these are in no bundle any more
        for number in range(1, 5):
            async with trio.open_nursery() as nursery:
                for key in before:
                    nursery.start_soon(write, key, number)
        cluster.end(signal.SIGKILL, *ACCEPTORS)
    return all(forms_of(directory)[b"b"] >= 4 for directory in cluster.directories.values())


async def worn(cluster: Cluster) -> bool:
    """One was stopped cleanly, and is away; one has several logs and tables; one has a torn log."""
    for number in range(2):
        cluster.start(*ACCEPTORS)
        async with open_kv(cluster.addresses) as kv:
            for key, value in VALUES.items():
                cluster.note(await kv.put(key, [number, value] if key != "large" else number))
        cluster.end(signal.SIGKILL, 2, 3)
        cluster.end(signal.SIGTERM, 1)
    cluster.start(2, 3)

    async def fill(kv: KV) -> None:
        for number in count():
            cluster.note(await kv.put(f"fill {number % 10}", f"{number} " * 20_000))

    async with byhand.open_proposer(cluster.addresses, "torn", 0) as x:
        await x.acceptors()  # it learns the cluster while a quorum is there
        async with open_kv(cluster.addresses) as kv, trio.open_nursery() as nursery:
            nursery.start_soon(fill, kv)
            await trio.to_thread.run_sync(kill_with_several_logs, cluster, 2)
            nursery.cancel_scope.cancel()
        await trio.sleep(2)  # until the last acceptor has nothing left to write
        # Nobody uses this promise, so a power cut may take it: as if it had never been on disk.
        assert (await x.prepare(1, acceptors=[2])).promises
        cluster.end(signal.SIGKILL, 3)
    before = remembered(cluster.directories[3])
    log = logs_of(cluster.directories[3])[-1]
    os.truncate(log, log.stat().st_size - 9)
    assert before.pop("torn")["registers"]
    is_torn = remembered(cluster.directories[3]) == before  # else it was not the last record
    return is_torn and len(logs_of(cluster.directories[2])) > 1


def kill_with_several_logs(cluster: Cluster, number: int) -> None:
    """Kill an acceptor at a moment at which RocksDB needs more than one log, if that succeeds."""
    while len(logs_of(cluster.directories[number])) < 2:
        pass
    cluster.end(signal.SIGKILL, number)


def logs_of(directory: Path) -> list[Path]:
    """Return the write-ahead logs of a store that are not empty, the oldest first."""
    logs = []
    for log in directory.glob("store/*.log"):
        with suppress(FileNotFoundError):
            if log.stat().st_size:
                logs.append(log)
    return sorted(logs, key=lambda log: int(log.stem))


# --- What the release finds in them --------------------------------------------------------


def copy_of(directory: Path, scratch: str) -> Path:
    """Copy a data directory, for to open a store changes it."""
    return shutil.copytree(directory, Path(scratch, directory.name))


def remembered(directory: Path) -> dict[str, Any]:
    """Return what an acceptor remembers, by key."""
    found = {}
    with (
        tempfile.TemporaryDirectory() as scratch,
        hold_directory(copy_of(directory, scratch)) as held,
        closing(held.open_store()) as store,
    ):
        summaries = {key: summary for key, summary, _ in store.keys("", "")}
        versions = defaultdict(list)
        for name, _ in store._db.records(b"r"):
            if not name.startswith(b"r"):
                break
            end = 3 + int.from_bytes(name[1:3], "big")
            versions[name[3:end].decode()].append(int.from_bytes(name[end:], "big"))
        assert versions.keys() <= summaries.keys()
        for key, summary in summaries.items():
            ledger = store.ledger(key)
            kept = [ledger.reach] if ledger.only else versions[key]
            registers = {ver: ledger.register(ver)._asdict() for ver in kept}
            found[key] = {**summary._asdict(), "registers": registers}
    return found


def forms_of(directory: Path) -> Counter[bytes]:
    """Count the records of a store by their forms, before anything is unpacked."""
    forms: Counter[bytes] = Counter()
    with tempfile.TemporaryDirectory() as scratch:
        database = Database(copy_of(directory, scratch) / "store")
        database.open()
        for name, data in database.records(b""):
            forms[name[:1] if name[:1] not in b"sr" else name[:1] + data[:1]] += 1
        database.close("is closed")
    return forms


async def check_reads(cluster: Cluster, reads: dict[str, dict[int, bytes | None]]) -> None:
    """Check that a client of the release reads this, from copies of the acceptors."""
    with tempfile.TemporaryDirectory() as scratch:
        copies = [copy_of(directory, scratch) for directory in cluster.directories.values()]
        copied = Cluster(copies)
        with closing(copied):
            copied.start(*ACCEPTORS)
            async with open_kv(cluster.addresses) as kv:
                for key, versions in reads.items():
                    for ver in versions:
                        entry = await kv.get(key, ver)
                        copied.note(entry)
                    if not versions:
                        assert await kv.latest(key) is None
                        copied.told[key] = {}
        assert copied.told == reads


def free_addresses() -> list[Address]:
    """Return an address for each acceptor, where nothing listens at the moment."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in ACCEPTORS]
    addresses = [Address(*each.getsockname()) for each in sockets]
    for each in sockets:
        each.close()
    return addresses


async def make(story: Callable[[Cluster], Awaitable[bool]]) -> Counter[bytes]:
    """Make the archive of one cluster, and return how many records of each form it has."""
    name = story.__name__
    with tempfile.TemporaryDirectory() as scratch:
        from paxoskv.storage.directory import init_cluster  # where that release has it

        cluster = Cluster(init_cluster(Path(scratch, name), free_addresses()))
        with closing(cluster):
            if not await story(cluster):
                print(f"{name}: the kills came at another moment; once more")
                return await make(story)
        reads = {
            key: {ver: versions[ver] for ver in sorted(versions)[-READS:]}
            for key, versions in cluster.told.items()
        }
        await check_reads(cluster, reads)
        directories = cluster.directories.items()
        acceptors = {number: remembered(directory) for number, directory in directories}
        expected = Path(scratch, "expected.json")
        shown = {"acceptors": acceptors, "reads": reads}
        expected.write_text(json.dumps(shown, default=bytes.hex, separators=(",", ":")))
        archive = HERE / f"{name}.tar.xz"
        with tarfile.open(archive, "w:xz", preset=9) as tar:
            tar.add(expected, expected.name, filter=plain)
            for number, directory in directories:
                tar.add(directory, str(number), filter=plain)
        forms = sum((forms_of(directory) for _, directory in directories), Counter())
        print(f"{archive.name}: {archive.stat().st_size} bytes, records {dict(forms)}")
        return forms


def plain(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out who made a file and when, and the files in which RocksDB tells what it did."""
    if Path(member.name).name.startswith("LOG"):
        return None
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


async def main() -> None:
    forms = await make(killed) + await make(bundled) + await make(worn)
    wanted = {b"b", b"ss", b"sr", b"so", b"rp", b"rf", b"rv", b"rc"}
    assert wanted <= forms.keys(), f"there is no {wanted - forms.keys()}"


if __name__ == "__main__":
    trio.run(main)
