"""The store of rows, on a real disk."""

from __future__ import annotations

import errno
import itertools
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
import trio

from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.limits import KIB
from paxoskv.member.storage import _rocks, files
from paxoskv.member.storage._rocks import Database
from paxoskv.member.storage.records import DEAD, JOURNAL, REGISTER, SUMMARY
from paxoskv.member.storage.rows import table_bytes
from tests.support.waiting import eventually


@pytest.fixture
def path(tmp_path: Path) -> Path:
    Database.create(tmp_path / "store", [(b"b", b"2")])
    return tmp_path / "store"


@pytest.fixture
def database(path: Path) -> Iterator[Database]:
    database = Database.open(path)
    yield database
    database.close()


def test_rows_are_read_as_they_were_written(path: Path) -> None:
    database = Database.open(path)
    database.write([(b"a", b"1"), (b"c", b""), (b"d", b"4")])
    database.write([(b"a", b"one"), (b"d", None), (b"e", None)])
    for _ in range(2):
        assert database.get([b"d", b"c", b"b", b"a", b"a"]) == [None, b"", b"2", b"one", b"one"]
        assert database.get(()) == []
        assert [*database.rows(b"")] == [(b"a", b"one"), (b"b", b"2"), (b"c", b"")]
        assert [*database.rows(b"bb")] == [(b"c", b"")]
        assert [*database.rows(b"bb", backwards=True)] == [(b"b", b"2"), (b"a", b"one")]
        database.close()
        database = Database.open(path)
    assert database.size() == sum([file.stat().st_size for file in path.iterdir()])
    database.close()


def test_tables_have_format_6_whatever_rocksdb_prefers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = _rocks.BlockBasedOptions()
    options.set_format_version(5)
    monkeypatch.setattr(_rocks, "BlockBasedOptions", lambda: options)
    Database.create(tmp_path / "store", [(b"b", b"2")])
    (table,) = tmp_path.glob("store/*.sst")
    assert int.from_bytes(table.read_bytes()[-12:-8], "little") == 6


def test_rows_are_yielded_as_they_were_at_first(database: Database) -> None:
    rows = database.rows(b"")
    assert next(rows) == (b"b", b"2")
    database.write([(b"c", b"3")])
    assert [*rows] == []


def test_below_the_limit_all_tables_stay_open(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_rocks, "MAX_OPEN_TABLES", 64)
    monkeypatch.setattr(_rocks, "COMPACTION_TRIGGER", 64)
    names = [b"c%d" % number for number in range(50)]
    with closing(Database.open(path)) as database:
        for name in names:
            database.write([(name, name)])
            database.flush()
        tables = [*path.glob("*.sst")]
        assert len(tables) > len(names)
        assert database.get(names) == names
        for table in tables:
            table.unlink()  # so none can be opened again
        assert database.get(names) == names


_WRITER = """
import sys
from itertools import count
from pathlib import Path
from random import Random
from paxoskv.member.storage import _rocks

_rocks.WRITE_BUFFER_BYTES = 1 << 16  # so that it writes many tables without being asked to
database = _rocks.Database.open(Path(sys.argv[1]))
before = int(database.get([b"number"])[0] or 0)
for number in count(before + 1):
    rows = [(b"%d" % (number * step % 1000), b"%d" % number) for step in range(1, 20)]
    database.write([*rows, (b"number", b"%d" % number), (b"padding", bytes(1000))])
    if number == before + 100:
        database.flush()
    if number == before + 500:
        print("now", flush=True)
"""


def test_r1_a_kill_leaves_all_that_was_flushed_and_a_prefix_of_the_rest(path: Path) -> None:
    number = 0
    for _ in range(3):
        command = [sys.executable, "-c", _WRITER, path]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == b"now\n"
            process.kill()

        database = Database.open(path)
        flushed, number = number + 100, int(database.get([b"number"])[0] or 0)
        assert number > flushed, "it wrote no table without being asked to"
        expected = {}
        for each in range(1, number + 1):
            expected.update({b"%d" % (each * step % 1000): b"%d" % each for step in range(1, 20)})
        assert {name: data for name, data in database.rows(b"0") if name.isdigit()} == expected
        database.close()


def test_there_is_no_log(database: Database, path: Path) -> None:
    database.write([(b"a", bytes(100_000))])
    assert [file.stat().st_size for file in path.glob("*.log")] == [0]


def test_a_store_in_use_is_refused(database: Database, path: Path) -> None:
    with pytest.raises(DirectoryError, match="in use by another process"):
        Database.open(path)


def test_a_store_that_is_gone_is_not_made_again(tmp_path: Path) -> None:
    with pytest.raises(DirectoryError, match=r"has no store any more.*leave it stopped"):
        Database.open(tmp_path / "store")
    assert not [*tmp_path.iterdir()]


def test_a_store_is_never_made_over_another(path: Path) -> None:
    with pytest.raises(StoreError, match="exists"):
        Database.create(path, [])
    database = Database.open(path)
    assert database.get([b"b"]) == [b"2"]
    database.close()


def test_damage_is_noticed_when_it_is_read(path: Path) -> None:
    (table,) = path.glob("*.sst")
    data = bytearray(table.read_bytes())
    data[5] ^= 1
    table.write_bytes(data)
    database = Database.open(path)
    with pytest.raises(StoreDamaged, match=r"store is damaged: Corruption.*\.sst"):
        database.get([b"b"])
    with pytest.raises(StoreDamaged):
        [*database.rows(b"")]
    database.close()


def test_scrubbing_yields_each_row_once_and_finds_damage_behind_the_cache(
    database: Database, path: Path
) -> None:
    for first in 50, 0, 75:  # tables that overlap
        database.write((b"row %03d" % n, bytes(5000)) for n in range(first, first + 100))
        database.flush()
    rows = [*database.rows(b"")]  # which caches every block
    assert [*itertools.islice(database.scrub(b""), 60), *database.scrub(rows[60][0])] == rows
    assert [*database.rows(b"")] == rows
    with max(path.glob("*.sst")).open("r+b") as table:
        table.seek(250_000)
        table.write(b"damage")
    assert [*database.rows(b"")] == rows
    with pytest.raises(StoreDamaged):
        [*database.scrub(b"")]


def _is_refused_on_a_full_disk(database: Database, path: Path) -> bool:
    """Let the next table find no room, and return whether a flush and a write both fail."""
    numbers = re.findall(r"(?:MANIFEST-|OPTIONS-|^)(\d+)", "\n".join(_names(path)), re.MULTILINE)
    table = path / f"{max(map(int, numbers)) + 1:06}.sst"
    table.symlink_to("/dev/full")  # the next table that is written
    database.write([(b"a", b"1")])
    errors = []
    for step in (database.flush, lambda: database.write([(b"c", b"3")])):
        try:
            step()
        except StoreError as error:
            errors.append(str(error))
    return len(errors) == 2 and "on device; RocksDB needs 32 MiB free" in errors[0]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has a device that is full")
async def test_a_full_disk_is_waited_out(tmp_path: Path) -> None:
    def flushes() -> bool:
        with suppress(StoreError):
            database.flush()
            return True
        return False

    # The real disk has room, so RocksDB resumes after a second, which a busy machine may miss.
    for attempt in range(5):
        path = tmp_path / f"store-{attempt}"
        Database.create(path, [(b"b", b"2")])
        with closing(Database.open(path)) as database:
            if not _is_refused_on_a_full_disk(database, path):
                continue
            assert not database.should_reopen()
            assert database.get([b"a", b"b", b"c"]) == [b"1", b"2", None]
            await eventually(flushes)  # to ask all the time does not keep it from going on
            database.write([(b"c", b"3")])
            assert database.get([b"a", b"c"]) == [b"1", b"3"]
            return
    pytest.fail("a full disk never made a flush and the next write fail")


@pytest.mark.skipif(sys.platform != "linux", reason="it finds RocksDB's open table in /proc")
def test_a_table_that_stays_unreadable_is_damage(
    database: Database, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (table,) = path.resolve().glob("*.sst")
    (held,) = [each for each in Path("/proc/self/fd").iterdir() if each.resolve() == table]
    with table.open("ab") as write_only:
        os.dup2(write_only.fileno(), int(held.name))
    with pytest.raises(StoreError, match=f"{table.name} cannot be read") as caught:
        database.get([b"b"])
    assert not isinstance(caught.value, StoreDamaged), "the file itself can be read"
    monkeypatch.setattr(files, "time", Mock())
    monkeypatch.setattr(os, "pread", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(StoreDamaged, match=f"{table.name} cannot be read"):
        database.get([b"b"])
    with pytest.raises(StoreDamaged, match=f"{table.name} cannot be read"):
        [*database.rows(b"")]


_WITHOUT_COMPACTION = """
import os, sys
from pathlib import Path
from random import Random
from rocksdict import Env
from paxoskv.member.storage._rocks import Database

database = Database.open(Path(sys.argv[1]))
Env().set_low_priority_background_threads(0)
for number in range(50):
    database.write([(b"b", b"%d" % number)])
    database.flush()
print(database.backlog(), flush=True)
os._exit(0)  # closing waits for that thread
"""


async def test_r12_no_write_waits_for_compaction(path: Path) -> None:
    command = [sys.executable, "-c", _WITHOUT_COMPACTION, path]
    with trio.fail_after(60):
        done = await trio.run_process(command, capture_stdout=True)
    assert b"51 tables that wait for compaction: the machine or its disk is too" in done.stdout
    with closing(Database.open(path)) as database:
        await eventually(lambda: database.backlog() is None)
        assert database.get([b"b"]) == [b"49"]


def test_a_backlog_on_a_nearly_full_disk_says_how_much_room_it_needs(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert database.backlog() is None
    monkeypatch.setattr(_rocks, "MAX_UNCOMPACTED_TABLES", 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (2**30, 0, 3 * 2**20))
    assert "up to 32 MiB, and 3 MiB are free: the disk is too full" in str(database.backlog())


@pytest.mark.skipif(sys.platform != "linux", reason="only there does a thread have a priority")
def test_compaction_has_a_low_priority_but_cannot_starve(database: Database) -> None:
    names = {}
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread of an earlier test ends
            names[int(task.name)] = (task / "comm").read_text()
    (thread,) = [number for number, name in names.items() if name == "rocksdb:low\n"]
    assert os.sched_getscheduler(thread) == os.sched_getscheduler(0)
    assert os.getpriority(os.PRIO_PROCESS, thread) == min(os.nice(0) + 10, 19)


def test_dropping_deletion_markers_leaves_history_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_rocks, "TABLE_BYTES", 64 * KIB)
    store, live = tmp_path / "store", [SUMMARY + b"%04d" % number for number in range(1000)]
    history = [kind + b"%04d" % number for kind in (REGISTER, DEAD) for number in range(600)]
    Database.create(store, [(JOURNAL, b"")])
    with closing(Database.open(store)) as database:
        database.write([(name, bytes(KIB)) for name in history] + [(name, b"") for name in live])
        database.flush()
        database.compact(b"")
        before = {*store.glob("*.sst")}
        assert len(before) > 15
        moved = [(DEAD + b"9" + name, b"") for name in live]
        database.write([(JOURNAL, b"1"), *moved, *((name, None) for name in live)])
        database.flush()
        while not before - {*store.glob("*.sst")}:  # until the table of the live keys is replaced
            time.sleep(0.01)
    assert len(before - {*store.glob("*.sst")}) < len(before) / 2


@pytest.mark.heavy
def test_r12_a_log_that_is_trimmed_does_not_keep_growing_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_rocks, "TABLE_BYTES", 32 * KIB)
    store, kept = tmp_path / "store", 64
    Database.create(store, [(JOURNAL, b"")])
    with closing(Database.open(store)) as database:
        for checkpoint in range(200):  # each adds eight blocks, trims as many, and writes keys
            blocks = range(8 * checkpoint, 8 * checkpoint + 8)
            keys = range(200 * checkpoint, 200 * checkpoint + 200)
            database.write((b"c%04d" % each, bytes(4 * KIB)) for each in blocks)
            database.write((b"c%04d" % (each - kept), None) for each in blocks if each >= kept)
            database.write((SUMMARY + b"%04d" % (each * 7919 % 2000), bytes(100)) for each in keys)
            database.flush()
            while database.is_compacting():
                time.sleep(0.001)
        deadline = time.monotonic() + 30
        while (size := database.footprint().size) > 1500 * KIB:  # three times the live rows
            assert time.monotonic() < deadline, f"the tables still take {size} bytes"
            time.sleep(0.01)


def _names(path: Path) -> list[str]:
    return [file.name for file in path.iterdir()]


@pytest.mark.parametrize(
    ("prefix", "random", "value"),
    [
        (5, 0, 30),
        (5, 32, 30),
        (60, 0, 30),
        (200, 0, 30),
        (5, 1000, 30),
        (20, 0, 900),
        (1000, 0, 9000),
    ],
)
def test_a_store_without_garbage_has_the_estimated_size(
    database: Database, prefix: int, random: int, value: int
) -> None:
    """Otherwise each purge would rewrite the store, or none would see a tenth of garbage."""
    rng, count = Random(0), 300 * KIB // (20 + random + value)
    names = sorted(b"r" * prefix + rng.randbytes(random) + b"%d" % each for each in range(count))
    database.write((name, bytes(value)) for name in names)
    database.flush()
    estimate = sum(map(table_bytes, [(name, bytes(value)) for name in names], [b"", *names]))
    assert estimate == pytest.approx(database.compaction_input(), rel=0.04)


def test_the_input_of_a_compaction_is_known_without_reading_a_table(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """rocksdict would keep the GIL while it read, and so stop the member even from a thread."""
    monkeypatch.setattr(_rocks, "MAX_OPEN_TABLES", 20)
    with closing(Database.open(path, is_damaged=True)) as database:  # so none is compacted
        for number in range(25):
            database.write([(b"%d" % number, b"value")])
            database.flush()
        size = sum(table.stat().st_size for table in path.glob("*.sst"))
        for table in path.glob("*.sst"):
            table.write_bytes(b"")
        assert database.compaction_input() == size
