"""The upgrade from format 4: nothing is lost, wherever it is cut off, and damage is refused."""

from __future__ import annotations

import errno
import json
import os
import shutil
import struct
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import cbor2
import pytest

from paxoskv import open_kv
from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.member.storage import journal
from paxoskv.member.storage._rocks import Database
from paxoskv.member.storage.disk import Disk
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.records import (
    dump_register,
    dump_summary,
    load_register,
    load_summary,
    register_name,
    register_of_only,
    registers_prefix,
    summary_name,
)
from paxoskv.paxos.acceptor import Register
from paxoskv.paxos.messages import NO_TOP, Ballot
from paxoskv.values import encode_value

from .disks import SECTOR
from .format4 import CLUSTERS, unpack
from .old_directories import (
    Files,
    after_each_call,
    crash_states,
    files_of,
    identity_of,
    large_journals,
    put_back,
    served,
    upgrade_directory,
)

HEAD = struct.Struct("<IHB")  # how a frame in a log of RocksDB begins: checksum, length, kind
BLOCK = 32768  # no frame of a log reaches over a multiple of this
CONFIG = "store/rocksdict-config.json"  # written over at each opening, and never synced


@pytest.fixture(autouse=True)
def _small_journals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "JOURNAL_FILE_BYTES", 2 * journal.BLOCK)


def remembered(directory: Path) -> dict[str, Any]:
    """Return what an acceptor remembers, as the release has written it down for format 4.

    Check that its store has no other rows than those that format 5 had.
    """
    keys: dict[str, Any] = {}
    registers: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    others = {}
    with closing(Database.open(directory / "store")) as database:
        for name, data in database.rows(b""):
            if name.startswith(b"s"):
                key = name[1:].decode()
                top, reach, floor, chosen = load_summary(data)
                keys[key] = {"top": top, "floor": floor, "chosen": [*chosen]}
                only = register_of_only(data)
                if only is not None:
                    registers[key][str(reach)] = shown(only)
                keys[key]["registers"] = registers[key]
            elif name.startswith(b"r"):
                end = 3 + int.from_bytes(name[1:3], "big")
                ver = int.from_bytes(name[end:], "big")
                registers[name[3:end].decode()][str(ver)] = shown(data)
            else:
                others[name] = data
    identity = identity_of(directory)
    members = sorted(member.id for member in identity.members)
    assert others == {
        b"identity": cbor2.dumps([8, identity.cluster, identity.acceptor, members]),
        b"keys": cbor2.dumps(sum(key["top"] >= 0 for key in keys.values())),
        b"journal": bytes(8),
    }
    with closing(Journal.open(directory, b"")) as made:
        assert [*made.replay(0)] == []
    return keys


def shown(register: bytes) -> Any:
    return json.loads(json.dumps(load_register(register)._asdict(), default=bytes.hex))


def upgraded(directory: Path) -> dict[str, Any]:
    """Upgrade a data directory, and return what its acceptor remembers."""
    upgrade_directory(directory, identity_of(directory))
    return remembered(directory)


class Cluster(NamedTuple):
    """A cluster that was upgraded.

    Attributes:
        directories: its data directories.
        found: what its acceptors remembered then.
        expected: what the release has found there before.
    """

    directories: list[Path]
    found: list[Any]
    expected: Any


@pytest.fixture(scope="module", params=CLUSTERS)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    path = tmp_path_factory.mktemp(request.param)
    expected = unpack(request.param, path)
    directories = [path / number for number in expected["acceptors"]]
    with pytest.MonkeyPatch.context() as patch:
        large_journals(patch)
        return Cluster(directories, [upgraded(each) for each in directories], expected)


@pytest.mark.heavy
def test_acceptors_remember_all_that_they_did(cluster: Cluster) -> None:
    for found, expected in zip(cluster.found, cluster.expected["acceptors"].values(), strict=True):
        assert found == expected


@pytest.mark.heavy
@pytest.mark.real_time  # it may wait for TCP's timers
async def test_clients_read_all_that_was_written(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    large_journals(monkeypatch)
    async with served(cluster.directories) as addresses, open_kv(addresses) as kv:
        for key, versions in cluster.expected["reads"].items():
            for ver, value in versions.items():
                entry = await kv.get(key, int(ver))
                assert entry is not None
                assert value == (None if entry.deleted else encode_value(entry.val).hex())
            if not versions:
                assert await kv.latest(key) is None


@pytest.fixture
def expected(tmp_path: Path) -> Any:
    """Unpack a small cluster, and return what its first acceptor remembers."""
    return unpack("bundled", tmp_path)["acceptors"]["1"]


@pytest.fixture
def bundled(tmp_path: Path, expected: Any) -> Path:
    """A small data directory with bundles, and with a torn record at the end of its log."""
    (log,) = (tmp_path / "1" / "store").glob("*.log")
    log.write_bytes(log.read_bytes() + HEAD.pack(0, 100, 1) + b"torn")
    return tmp_path / "1"


def test_it_says_once_that_there_is_no_way_back(
    bundled: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    for _ in range(2):
        upgrade_directory(bundled, identity_of(bundled))
    (said,) = caplog.messages
    assert said == f"upgraded {bundled}: releases before 0.16.0 refuse it from now on"


def test_others_can_read_it_no_more(bundled: Path) -> None:
    bundled.chmod(0o755)
    upgrade_directory(bundled, identity_of(bundled))
    assert bundled.stat().st_mode & 0o777 == 0o700


# --- Cut off ------------------------------------------------------------------------------


def test_killed_after_any_call_it_can_be_done_again(bundled: Path, expected: Any) -> None:
    with crash_states(bundled) as left:
        upgrade_directory(bundled, identity_of(bundled))
    assert len(left) > 8
    for files in left:
        assert upgraded(put_back(files, bundled)) == expected


def torn(data: bytes, rng: Random) -> bytes:
    """Return what is left of a file that was not synced: any sectors are lost."""
    left = bytearray(data[: rng.choice([len(data), rng.randint(0, len(data))])])
    for start in range(0, len(left), SECTOR):
        if rng.random() < 0.5:
            lost = slice(start, start + SECTOR)
            left[lost] = bytes(len(left[lost]))
    return bytes(left)


def cut_within(before: Files, after: Files, rng: Random) -> Files:
    """Return what a power cut within a call may leave.

    RocksDB is trusted to sync new files before its list of tables names them, and that list before
    it deletes a file. So either new files are torn, or that list ends early.
    """
    new = {name: data for name, data in after.items() if name not in before and "/" in name}
    grown = [name for name in before if "MANIFEST" in name and after.get(name, b"") > before[name]]
    if grown and rng.random() < 0.5:
        (name,) = grown
        end = rng.randint(len(before[name]), len(after[name]))
        return before | new | {name: after[name][:end]}
    return before | {name: torn(data, rng) for name, data in new.items() if rng.random() < 0.8}


@pytest.mark.slow
def test_after_a_power_cut_in_any_call_it_can_be_done_again(
    bundled: Path, expected: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole, named = {"acceptor.toml"}, {"acceptor.toml"}  # whose data, and whose names are synced
    steps = [(files_of(bundled), {*whole}, {*named})]

    def sync(descriptor: int, **_: bool) -> None:
        synced = os.fstat(descriptor)
        for path in bundled.iterdir():
            if os.path.samestat(synced, bundled.stat()):
                named.add(path.name)
            elif os.path.samestat(synced, path.stat()):
                whole.update({path.name, path.name.removesuffix(".new")})

    def look(_: str) -> None:
        step = files_of(bundled), {*whole}, {*named}
        if step != steps[-1]:
            steps.append(step)

    with monkeypatch.context() as patch, after_each_call(look):
        patch.setattr("paxoskv.member.storage.files._sync", sync)
        upgrade_directory(bundled, identity_of(bundled))
    assert len(steps) > 8
    rng = Random(1)
    for (before, whole, named), (after, _, _) in [*pairwise([*steps, steps[-1]])] * 6:
        files = cut_within(before, after, rng)
        files[CONFIG] = torn(files[CONFIG], rng)
        for name in [name for name in files if "/" not in name]:
            if name not in named and rng.random() < 0.5:
                del files[name]
            elif name not in whole:
                files[name] = torn(files[name], rng)
        assert upgraded(put_back(files, bundled)) == expected


@pytest.mark.heavy
def test_after_a_write_that_failed_it_can_be_done_again(bundled: Path, expected: Any) -> None:
    writes = {"truncate", "write", "flush", "pwrite", "fdatasync", "rename"}
    calls: list[str] = []
    files, identity = files_of(bundled), identity_of(bundled)
    with after_each_call(calls.append):
        upgrade_directory(bundled, identity)
    assert writes <= {*calls}
    for fatal, name in enumerate(calls):
        if name in writes and name != calls[fatal - 1]:
            put_back(files, bundled)
            left = iter(calls[:fatal])

            def fail(_: str, left: Iterator[str] = left) -> None:
                if next(left, None) is None:
                    raise OSError(errno.ENOSPC, "No space left on device")

            with after_each_call(fail), pytest.raises(StoreError, match="No space"):
                upgrade_directory(bundled, identity)
            assert upgraded(bundled) == expected, (fatal, name)


# --- Bundles ------------------------------------------------------------------------------


def add_rows(directory: Path, rows: dict[bytes, bytes]) -> None:
    with closing(Database.open(directory / "store")) as database:
        database.write(rows.items())


def bundle(key: str, ver: int) -> dict[bytes, bytes]:
    """Return the row of a bundle that is newer than all others, with one vote."""
    return {b"b" + b"\1" * 8: cbor2.dumps([b"p" * 16, [7], [key], [ver], [b"value"]])}


def test_a_vote_above_a_promise_makes_it_a_key(bundled: Path, expected: Any) -> None:
    promise = dump_register(Register(Ballot(1, b"x" * 16)), known=False)
    rows = {summary_name("k"): dump_summary(NO_TOP, 5, 0, ())}
    rows[register_name(registers_prefix("k"), 5)] = promise
    add_rows(bundled, {**rows, **bundle("k", 6)})
    (key,) = (key for name, key in upgraded(bundled).items() if name not in expected)
    assert key["top"] == 6
    assert key["registers"]["5"] == shown(promise)
    assert key["registers"]["6"]["voted"] == [
        [0, ""],
        [[(b"p" * 16).hex(), 7], b"value".hex()],
        True,
    ]


@pytest.mark.parametrize(
    "rows", [bundle("none before", 3), {b"b": b""}, {b"b": b"x"}, {b"b": cbor2.dumps([b"", [1]])}]
)
def test_what_is_no_bundle_is_damage(bundled: Path, rows: dict[bytes, bytes]) -> None:
    add_rows(bundled, rows)
    with pytest.raises(StoreDamaged, match="is no bundle"):
        upgraded(bundled)


# --- Damage -------------------------------------------------------------------------------


def log_of(directory: Path) -> Path:
    (log,) = (log for log in directory.glob("store/*.log") if log.stat().st_size)
    return log


def frame(payload: bytes, kind: int = 1) -> bytes:
    """Return a frame of a log, by default a whole record. Its checksum is computed bit by bit."""
    crc = 0xFFFFFFFF
    for byte in bytes([kind]) + payload:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    crc ^= 0xFFFFFFFF
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
    return HEAD.pack(masked, len(payload), kind) + payload


def starts_of(log: bytes) -> list[int]:
    """Return where the records of a log begin that has a single block."""
    starts = [0]
    while starts[-1] < len(log):
        starts.append(starts[-1] + HEAD.size + HEAD.unpack_from(log, starts[-1])[1])
    return starts[:-1]


@pytest.fixture
def whole(tmp_path: Path, expected: Any) -> Path:
    """The data directory ``bundled``, without the torn record."""
    assert expected
    return tmp_path / "1"


UNFINISHED = HEAD.pack(1, 2000, 1)  # the head of a record that is longer than what follows
TAILS = {
    "a byte": b"\1",
    "zeros": bytes(5000),
    "a wrong checksum": UNFINISHED + bytes(2000),
    # A client may have written a value that looks like a record.
    "a short record in a value": UNFINISHED + frame(b"x"),
    "an old record in a value": UNFINISHED + frame(struct.pack("<QI", 0, 1) + b"x"),
    "a late record in a value": UNFINISHED + frame(struct.pack("<QI", 10**15, 1) + b"x"),
}


@pytest.mark.parametrize("tail", TAILS.values(), ids=TAILS)
def test_a_record_that_was_never_whole_is_no_damage(
    whole: Path, expected: Any, tail: bytes
) -> None:
    with log_of(whole).open("ab") as log:
        log.write(tail)
    assert upgraded(whole) == expected


def wrong_lengths(log: bytes) -> Iterator[bytes]:
    """Yield a log with a wrong length in one record after the other. Some lead beyond its end."""
    for start in starts_of(log):
        for at in (start + 4, start + 5):
            yield log[:at] + bytes([log[at] ^ 0x80]) + log[at + 1 :]


def damaged_logs(log: bytes) -> Iterator[bytes]:
    """Yield a log with one damage after the other."""
    yield from wrong_lengths(log)
    starts = starts_of(log)
    assert len(starts) > 10
    for at in range(0, starts[-1], 61):
        yield log[:at] + bytes([log[at] ^ 1 << at % 8]) + log[at + 1 :]
    for start, end in pairwise(starts):
        yield log[:start] + bytes(end - start) + log[end:]
        if start:  # without the first record, a log is only shorter
            yield log[:start] + log[end:]

    # What follows the damage is one record, of which only three bytes fit into the first block.
    bad = bytes(BLOCK - len(log) - HEAD.size - 3)
    yield log + bad + frame(b"\1\2\3", kind=2) + frame(b"rest", kind=4)


def test_a_damaged_log_is_refused(whole: Path) -> None:
    identity, log = identity_of(whole), log_of(whole)
    for data in damaged_logs(log.read_bytes()):
        log.write_bytes(data)
        with pytest.raises(StoreDamaged, match=log.name):
            upgrade_directory(whole, identity)


def test_a_damaged_list_of_tables_is_refused(whole: Path) -> None:
    identity = identity_of(whole)
    (manifest,) = (whole / "store").glob("MANIFEST*")
    for data in wrong_lengths(manifest.read_bytes()):
        manifest.write_bytes(data)
        with pytest.raises(StoreDamaged, match=manifest.name):
            upgrade_directory(whole, identity)


def test_of_several_logs_only_the_last_may_end_early(whole: Path, expected: Any) -> None:
    log = log_of(whole)
    data = log.read_bytes()
    starts = starts_of(data)
    middle = starts[len(starts) // 2]
    last = log.with_name("000099.log")
    last.write_bytes(data[middle:])
    for end in (middle - 1, starts[starts.index(middle) - 1], 5):
        log.write_bytes(data[:end])
        with pytest.raises(StoreDamaged, match=r"[0-9]+\.log is damaged"):
            upgraded(whole)
    log.write_bytes(data[:middle])
    assert upgraded(whole) == expected


def test_a_lost_or_shortened_file_is_damage(whole: Path) -> None:
    files, identity = files_of(whole), identity_of(whole)
    for name, data in files.items():
        if name.endswith((".log", ".sst")) or "MANIFEST" in name:
            lost = {**files}
            del lost[name]
            put_back(lost, whole)
            for _ in range(2):  # the first attempt must not cover it up
                with pytest.raises(StoreDamaged):
                    upgrade_directory(whole, identity)
        if name.endswith((".sst", "CURRENT")):
            put_back({**files, name: data[:-2]}, whole)
            with pytest.raises(StoreDamaged):
                upgrade_directory(whole, identity)


def test_the_store_of_another_acceptor_and_a_lost_one_are_refused(whole: Path) -> None:
    identity = identity_of(whole)
    other = identity._replace(acceptor=identity.members[1].id)
    with closing(Disk(whole, other)) as disk, pytest.raises(DirectoryError, match="another accep"):
        disk.open()
    shutil.rmtree(whole / "store")
    with closing(Disk(whole, identity)) as disk, pytest.raises(DirectoryError, match="no store"):
        disk.open()
