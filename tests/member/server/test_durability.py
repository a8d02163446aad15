"""Acceptors with disks, in processes of their own: killed, wiped, and brought back."""

from __future__ import annotations

import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest
import trio

import paxoskv
from bench.harness.cluster import Acceptor, acceptor_processes, free_addresses, start_acceptor
from paxoskv import Entry, open_kv
from paxoskv.limits import JOURNAL_FILE_BYTES, MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.catchup import ABSENCE_THRESHOLD
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.disk import STORE
from paxoskv.member.storage.identity_file import IDENTITY_FILE
from paxoskv.member.storage.journal import BLOCK
from paxoskv.status import cluster_status, report_status
from paxoskv.tools.cli._output import show_status
from paxoskv.values import to_entry
from tests.support.directories import copy_in_use
from tests.support.waiting import eventually

CYCLES = int(os.environ.get("PAXOSKV_KILL_CYCLES", "5"))
"""How often acceptors are killed; a hundred times take some minutes."""


class Writers:
    """Clients that write until they are stopped, and keep what was acknowledged.

    Attributes:
        stopping: set by the test to stop them.
        acknowledged: the acknowledged values, by key and version.
        seen: all values that any of the clients saw, by key and version.
        increments: how often an update of "count" was chosen.
    """

    def __init__(self, addresses: list[str]) -> None:
        self.addresses = addresses
        self.stopping = False
        self.acknowledged: dict[tuple[str, int], object] = {}
        self.seen: dict[tuple[str, int], set[str]] = defaultdict(set)
        self.increments = 0

    def saw(self, entry: Entry) -> None:
        self.seen[entry.key, entry.ver].add(repr(entry.val))
        self.acknowledged[entry.key, entry.ver] = entry.val

    async def put(self, name: str) -> None:
        async with open_kv(self.addresses, timeout=1.0) as kv:
            step = 0
            while not self.stopping:
                step += 1
                with suppress(paxoskv.Unavailable):
                    self.saw(await kv.put(name, [name, step]))
                    self.saw(await kv.put(f"{name} {step}", "new"))
                    self.saw(await kv.put("shared", [name, step]))
                await trio.lowlevel.checkpoint()

    async def set(self, name: str) -> None:
        async with open_kv(self.addresses, timeout=1.0) as kv:
            ver = 0
            while not self.stopping:
                with suppress(paxoskv.Unavailable):
                    try:
                        self.saw(await kv.propose("fought over", ver, name))
                        ver += 1
                    except paxoskv.Compacted as error:  # the other one is far ahead
                        ver = error.latest.ver + 1

    async def count(self) -> None:
        async with open_kv(self.addresses, timeout=1.0) as kv:
            unsettled: paxoskv.Unavailable | None = None
            while not self.stopping or unsettled is not None:
                with suppress(paxoskv.Unavailable):
                    if unsettled is not None:
                        was_chosen = await kv.settle(unsettled)
                        self.increments += was_chosen
                        unsettled = None
                        continue
                    try:
                        self.saw(await kv.update("count", lambda old: (old or 0) + 1))
                        self.increments += 1
                    except paxoskv.Unavailable as error:
                        unsettled = error
                await trio.lowlevel.checkpoint()


_ALWAYS_SAVING = """
from paxoskv.member.acceptor import _checkpointer
from paxoskv.tools.cli import main

_checkpointer.MAX_DIRTY_KEYS //= 1000  # so that many kills come during a checkpoint
main()
"""


@pytest.mark.parametrize(
    ("always_saving", "cycles"),
    [
        pytest.param(True, 2, marks=pytest.mark.processes),
        pytest.param(True, CYCLES, marks=pytest.mark.slow),
        pytest.param(False, CYCLES, marks=pytest.mark.slow),
    ],
)
async def test_r1_what_was_acknowledged_survives_kill_9_of_any_and_of_all(
    always_saving: bool, cycles: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if always_saving:
        monkeypatch.setattr("bench.harness.cluster.PAXOSKV", (sys.executable, "-c", _ALWAYS_SAVING))
    rng = Random(7)
    # So many versions are kept that each update of unknown outcome can still be settled.
    async with acceptor_processes(3, "--keep", "4096") as acceptors:
        addresses = [acceptor.address for acceptor in acceptors]
        writers = Writers(addresses)
        async with trio.open_nursery() as nursery:
            for name in ("one", "two"):
                nursery.start_soon(writers.put, name)
                nursery.start_soon(writers.set, name)
            for _ in range(2):
                nursery.start_soon(writers.count)
            for _ in range(cycles):
                await trio.sleep(rng.uniform(0.05, 0.5))
                victims = rng.sample(range(3), rng.choice([1, 1, 2, 3]))
                for index in victims:
                    await acceptors[index].kill()
                    await trio.sleep(rng.choice([0, 0.05]))
                for index in victims:
                    acceptors[index] = await acceptors[index].start_again()
            await trio.sleep(0.5)
            writers.stopping = True
        assert len(writers.acknowledged) > 10 * cycles
        assert all(len(values) == 1 for values in writers.seen.values()), "one value per version"
        async with open_kv(addresses) as kv:
            latest: dict[str, Entry] = {}
            for key in {key for key, _ in writers.acknowledged}:
                entry = await kv.get(key)
                assert entry is not None
                latest[key] = entry
            for (key, ver), val in writers.acknowledged.items():
                assert latest[key].ver >= ver
                try:
                    entry = await kv.get(key, ver)
                except paxoskv.Compacted as error:
                    assert error.latest.ver > ver  # noqa: PT017 - either is right
                else:
                    assert entry == Entry(key, ver, val)
            count = await kv.get("count")
            assert count is not None
            assert count.val == writers.increments


@pytest.mark.heavy
@pytest.mark.cpu(4)  # the one `kill -9` of plain nox
async def test_serve_says_what_it_recovered() -> None:
    async with acceptor_processes(1) as acceptors:
        assert re.search(r"recovered 0 keys, \d+ bytes, in \d+\.\d\d s", acceptors[0].said[-2])
        async with open_kv([acceptors[0].address]) as kv:
            for number in range(7):
                await kv.put(f"key {number}", number)
            await acceptors[0].kill()
            acceptors[0] = await acceptors[0].start_again()
            assert "recovered 7 keys" in acceptors[0].said[-2]
            assert (await kv.put("key 3", "more")).ver == 1, "the same client goes on"


@pytest.mark.slow
async def test_r10_an_acceptor_that_lost_its_store_is_refused(tmp_path: Path) -> None:
    first, second = init_cluster(tmp_path / "cluster", free_addresses(2))
    acceptor = await start_acceptor(first)
    with pytest.raises(RuntimeError, match="in use by another process"):
        await start_acceptor(first)
    assert await acceptor.end() == 0
    async with acceptor_processes(1) as (other,):
        async with open_kv([other.address]) as kv:
            await kv.put("foo", 1)
        with pytest.raises(RuntimeError, match="in use"):
            await start_acceptor(other.directory, "--memory")
        await other.kill()
        with pytest.raises(RuntimeError, match="serve it without --memory"):
            await start_acceptor(other.directory, "--memory")
        shutil.rmtree(second / STORE)
        shutil.copytree(other.directory / STORE, second / STORE)
        with pytest.raises(RuntimeError, match="store of another acceptor"):
            await start_acceptor(second)
        shutil.rmtree(second / STORE)
        with pytest.raises(RuntimeError, match="has forgotten its promises"):
            await start_acceptor(second)
        (second / STORE).mkdir()
        with pytest.raises(RuntimeError, match="has forgotten its promises"):
            await start_acceptor(second)


@pytest.mark.processes
async def test_an_acceptor_with_a_damaged_journal_names_it_and_does_not_start() -> None:
    async with acceptor_processes(1) as (acceptor,):
        async with open_kv([acceptor.address]) as kv:
            for number in range(50):
                await kv.put("foo", number)
        await acceptor.kill()
        journal = next(
            path
            for path in acceptor.directory.glob("journal-*")
            if b"foo" in path.read_bytes()[:BLOCK]
        )
        data = bytearray(journal.read_bytes())
        data[data.index(b"foo")] ^= 1  # in the first record; more records follow
        journal.write_bytes(data)
        with pytest.raises(RuntimeError, match=journal.name):
            await start_acceptor(acceptor.directory)


async def refused(call: Callable[[], Awaitable[object]], reason: str) -> None:
    """Repeat a call, which must fail each time, until the acceptor's reason has arrived in time."""
    with trio.fail_after(120):
        while True:
            with pytest.raises(paxoskv.Unavailable) as raised:
                await call()
            if reason in str(raised.value):
                return


@pytest.mark.processes
async def test_a_full_disk_is_waited_out(capsys) -> None:
    async with acceptor_processes(1) as (acceptor,):
        # Only calls that must fail have a short timeout, which a busy machine may exceed.
        async with (
            open_kv([acceptor.address], timeout=60) as patient,
            open_kv([acceptor.address], timeout=1.0) as kv,
        ):
            await patient.put("foo", "before")
            # No file of the process may grow any more, as on a full disk.
            _, hard = resource.prlimit(acceptor.process.pid, resource.RLIMIT_FSIZE)
            resource.prlimit(acceptor.process.pid, resource.RLIMIT_FSIZE, (0, hard))
            for _ in range(3):
                await refused(lambda: kv.put("foo", "never told"), "File too large")
            await refused(lambda: kv.get("foo"), "cannot serve now")
            show_status(await report_status([acceptor.address], 5), as_json=True)
            assert f"the disk of {acceptor.address} is full or failing" in capsys.readouterr().err
            resource.prlimit(acceptor.process.pid, resource.RLIMIT_FSIZE, (hard, hard))
            with trio.fail_after(60):
                while True:
                    with suppress(paxoskv.Unavailable):
                        entries = await kv.history("foo")
                        break
            assert entries[0] == Entry("foo", 0, "before")
            assert await patient.put("foo", "after") == Entry("foo", len(entries), "after")
        await acceptor.kill()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system with little room, on machines where a test may make one."""
    path = tmp_path / "disk"
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", str(path)]
    if shutil.which("mount") is None or subprocess.run(mount, check=False).returncode:
        pytest.skip("only root may make a file system here")
    yield path
    subprocess.run(["umount", str(path)], check=True)


@pytest.mark.processes
async def test_a_store_without_room_is_waited_out(small_disk: Path) -> None:
    """The journal has its room from the start. So the acceptor goes on until that is full."""
    (directory,) = init_cluster(small_disk / "cluster", free_addresses(1))
    acceptor = await start_acceptor(directory, "--reserve=0")
    try:
        async with (
            open_kv([acceptor.address], timeout=60) as patient,
            open_kv([acceptor.address], timeout=2.0) as kv,
        ):
            await patient.put("foo", "before")
            filler = small_disk / "filler"
            with filler.open("wb", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(MIB))
            done = 0

            async def fill() -> None:
                nonlocal done
                while True:
                    await kv.put(f"key {done}", bytes(MIB // 2))
                    done += 1

            await refused(fill, "No space left")
            assert done * MIB > JOURNAL_FILE_BYTES, "both files are used"
            filler.unlink()
            with trio.fail_after(60):
                while True:
                    with suppress(paxoskv.Unavailable):
                        await kv.put("foo", "after")
                        break
            assert len([entry async for entry in patient.scan("key ")]) >= done
    finally:
        await acceptor.end()


@pytest.mark.processes
async def test_r10_a_copy_of_a_directory_in_use_is_refused() -> None:
    async with acceptor_processes(1, "--keep", "3") as (acceptor,):
        copy = copy_in_use(acceptor.directory, acceptor.directory.with_name("copy"))
        with pytest.raises(RuntimeError, match="Address already in use; stop what has it"):
            await start_acceptor(copy)


@pytest.mark.slow
async def test_an_acceptor_that_was_away_learns_what_it_missed() -> None:
    async with acceptor_processes(3) as acceptors:
        addresses = [acceptor.address for acceptor in acceptors]
        async with open_kv(addresses) as kv:
            await kv.put("old", 1)
            await acceptors[2].kill()
            for number in range(200):
                await kv.put(f"key {number}", number)
            for number in range(2, 25):
                await kv.put("old", number)
            await kv.put("gone", 1)
            await kv.delete("gone")
            acceptors[2] = await acceptors[2].start_again()
            log = acceptors[2].directory.with_suffix(".log")
            await eventually(lambda: "caught up" in log.read_text())
            # Now the acceptors from which it learned go away, one after the other.
            await acceptors[0].kill()
            assert await kv.get("old") == Entry("old", 23, 24)
        acceptors[0] = await acceptors[0].start_again()
        for index in (0, 1):
            await acceptors[index].end()
        store = await alone(acceptors[2])
        assert store["old"] == Entry("old", 23, 24)
        assert {key: store[key].val for key in store if key.startswith("key ")} == {
            f"key {number}": number for number in range(200)
        }
        assert store["gone"].deleted


async def alone(acceptor: Acceptor) -> dict[str, Entry]:
    """End an acceptor. Return the latest entries that it knows to be chosen, from its disk."""
    await acceptor.end()
    with (
        hold_directory(acceptor.directory) as directory,
        closing(directory.disk()) as disk,
    ):
        keys = Host(directory.identity, disk).acceptor.keys
        told = {name: key.latest_chosen() for name, key in keys.after("", "")}
    return {
        name: to_entry(name, ver, proposal.value)
        for name, (ver, proposal) in told.items()
        if proposal is not None
    }


@pytest.mark.slow
async def test_r8_a_client_that_closes_leaves_no_acceptor_without_its_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for limit in ("latency.LATE", "rounds._commits.COMMIT_TIMEOUT"):  # even on a busy machine
        monkeypatch.setattr(f"paxoskv.client.{limit}", 5.0)
    async with acceptor_processes(3) as acceptors:
        async with open_kv([acceptor.address for acceptor in acceptors]) as kv:
            for number in range(20):
                await kv.put(f"key {number}", number)
        for acceptor in acceptors:
            known = await alone(acceptor)
            assert {key: entry.val for key, entry in known.items()} == {
                f"key {number}": number for number in range(20)
            }


@pytest.mark.slow
async def test_an_acceptor_that_was_stopped_learns_what_it_missed() -> None:
    async with acceptor_processes(3) as acceptors:
        addresses = [acceptor.address for acceptor in acceptors]
        async with open_kv(addresses) as kv:
            acceptors[1].signal(signal.SIGSTOP)
            for number in range(300):  # so many that the stopped one is left out of rounds
                await kv.put("foo", number)
            await trio.sleep(ABSENCE_THRESHOLD + 0.5)
        acceptors[1].signal(signal.SIGCONT)
        await trio.sleep(3)
        store = await alone(acceptors[1])
        assert store["foo"] == Entry("foo", 299, 299)


@pytest.mark.slow
async def test_r10_an_identity_that_was_cut_to_fewer_members_is_refused() -> None:
    async with acceptor_processes(3) as acceptors:
        await acceptors[0].end()
        file = acceptors[0].directory / IDENTITY_FILE
        text = file.read_text()
        own = re.search(r'acceptor = "(\w+)"', text)
        assert own is not None
        head, *members = text.split("[[members]]")
        (mine,) = [member for member in members if own[1] in member]
        file.write_text(head.replace("acceptors = 3", "acceptors = 1") + "[[members]]" + mine)
        with pytest.raises(RuntimeError, match="of other members"):
            await acceptors[0].start_again()


@pytest.mark.processes
async def test_a_status_request_does_not_end_an_acceptor_whose_store_was_renamed() -> None:
    async with acceptor_processes(1) as (acceptor,):
        store = acceptor.directory / STORE
        store.rename(store.with_name("moved"))
        for _ in range(2):
            await cluster_status([acceptor.address], 0.5)
            assert acceptor.process.poll() is None
        store.with_name("moved").rename(store)
