"""The store of rows in SQLite, on a real disk. These tests run on every Python."""

from __future__ import annotations

import errno
import resource
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from itertools import islice
from random import Random

import pytest

from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.limits import MIB
from paxoskv.member.storage._sqlite import Database
from paxoskv.member.storage.engines import open_store
from paxoskv.member.storage.files import File
from paxoskv.member.storage.rows import SQLITE_FILE, SQLITE_FLUSHED, SQLITE_LOG
from tests.tiers import sizes

ROWS = {b"row %03d" % n: b"%0100d" % n * (1 if n % 50 else 30) for n in range(200)}
PAGE = 4096


@pytest.fixture
def path(tmp_path):
    Database.create(tmp_path / "store", ROWS.items())
    return tmp_path / "store"


@pytest.fixture
def database(path):
    with closing(Database.open(path)) as database:
        yield database


def files_of(path):
    """Return the files as a kill would leave them."""
    return {file.name: file.read_bytes() for file in path.iterdir()}


def is_refused(files, path, expected):
    """Open a store with these files, and check that no answer before an error is wrong."""
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir()
    for name, data in files.items():
        (path / name).write_bytes(data)
    try:
        with closing(Database.open(path)) as database:
            for name, data in expected.items():
                assert database.get([name]) == [data]
            assert dict(database.rows(b"")) == expected
    except StoreDamaged:
        return True
    return False


def flipped(data, at, bit=0):
    return data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]


def test_it_behaves_like_a_sorted_dict(path):
    rng, model = Random(1), dict(ROWS)
    names = [b"row %03d" % number for number in range(300)] + [b"", b"\0", b":", b"\xff"]
    for _ in range(3):
        with closing(Database.open(path)) as database:
            for _ in range(60):
                first = rng.randrange(len(names))
                some = rng.choice([rng.sample(names, 9), names[first : first + 60]])
                data = rng.choice([None, None, b"", b":", *map(rng.randbytes, (300, 1900, 5000))])
                database.write((name, data) for name in some)
                model |= dict.fromkeys(some, data)
                assert database.get(asked := rng.sample(names, 20)) == [*map(model.get, asked)]
                start, end = rng.choice(names), rng.choice([None, rng.choice(names)])
                rows = sorted(row for row in model.items() if row[1] is not None)
                below = [row for row in rows if end is None or row[0] < end]
                assert [*database.rows(start, end)] == [row for row in below if row[0] >= start]
                backwards = [row for row in reversed(below) if row[0] <= start]
                assert [*database.rows(start, end, backwards=True)] == backwards


def test_rows_are_yielded_as_they_were_at_first(database):
    snapshots = [database.rows(b"") for _ in range(6)]
    firsts = [*map(next, snapshots)]
    database.write(dict.fromkeys(ROWS).items())
    assert database.compact(b"") is None
    for first, rest in zip(firsts, snapshots, strict=True):
        assert dict([first, *rest]) == ROWS
    assert [*database.rows(b"")] == []


@pytest.mark.heavy
@pytest.mark.parametrize("flips", sizes(100, 5000))
def test_r1_no_flipped_bit_changes_an_answer_or_hides_a_row(path, tmp_path, flips):
    files, rng, noticed = files_of(path), Random(1), 0
    whole = files[SQLITE_FILE]
    for _ in range(flips):
        at = rng.randrange(PAGE, len(whole), PAGE) + rng.randrange(rng.choice([24, PAGE]))
        damaged = files | {SQLITE_FILE: flipped(whole, at, rng.randrange(8))}
        noticed += is_refused(damaged, tmp_path / "copy", ROWS)
    assert noticed > flips / 5


@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "kept by a snapshot"])
def test_r1_no_flipped_bit_in_the_log_undoes_a_flush(database, path, tmp_path, is_copied):
    snapshot, expected = database.rows(b""), dict(ROWS)
    if not is_copied:
        next(snapshot)
    for number, name in enumerate([b"row 001", b"row 120", b"new", b"row 001", b"row 001"]):
        expected[name] = b"%d" % number
        database.write([(name, expected[name])])
    database.flush()
    files = files_of(path)
    log = files[SQLITE_LOG]
    assert not is_refused(files, tmp_path / "copy", expected)
    damaged = [flipped(log, at) for at in (17, *range(100, len(log), PAGE + 24))]
    refused = [is_refused(files | {SQLITE_LOG: d}, tmp_path / "copy", expected) for d in damaged]
    assert refused[0] != is_copied, "without its header, the log counts as empty"
    assert refused[-1]


def test_r10_a_close_on_a_full_disk_leaves_a_log_that_replaces_a_copied_one(path, tmp_path):
    database = Database.open(path)
    for value in (b"copied", b"latest"):
        first_pass = files_of(path)
        database.write([(b"row 001", value)])
        database.flush()
    limits = _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        with pytest.raises(StoreError):
            database.close()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    files = first_pass | files_of(path)
    assert not is_refused(files, tmp_path / "copy", ROWS | {b"row 001": b"latest"})


def test_r1_no_mixture_of_old_and_new_pages_gives_an_old_answer(path, tmp_path):
    """A copy may be interrupted, and the log that would complete it be lost."""
    old, expected = files_of(path), ROWS | dict.fromkeys([b"row 001", b"row 199"], b"x" * 100)
    expected[b"row 050"] = b"y" * 3000
    with closing(Database.open(path)) as database:
        database.write(expected.items())
    new = files_of(path)
    before, after = old[SQLITE_FILE], new[SQLITE_FILE]
    changed = [
        at for at in range(PAGE, len(before), PAGE) if before[at:][:PAGE] != after[at:][:PAGE]
    ]
    assert 5 <= len(changed) <= 7
    for subset in range(1, 2 ** len(changed)):
        mixed = bytearray(after)
        for bit, at in enumerate(changed):
            if subset >> bit & 1:
                mixed[at : at + PAGE] = before[at : at + PAGE]
        assert is_refused(new | {SQLITE_FILE: bytes(mixed)}, tmp_path / "copy", expected)


def test_a_missing_or_damaged_file_is_refused(path, tmp_path):
    files = files_of(path)
    for damaged in (
        files | {SQLITE_FILE: b""},
        files | {SQLITE_FLUSHED: flipped(files[SQLITE_FLUSHED], 7)},
        {SQLITE_FILE: files[SQLITE_FILE]},
    ):
        assert is_refused(damaged, tmp_path / "copy", ROWS)


def test_a_store_may_be_copied_over_an_earlier_copy(path, tmp_path):
    with closing(Database.open(path)) as database:
        database.write([(b"row 001", b"early")])
        early = files_of(path)
        database.write([(b"row 001", b"late")])
    assert not is_refused(early | files_of(path), tmp_path / "copy", ROWS | {b"row 001": b"late"})


def test_scrubbing_finds_damage_behind_the_cache(database, path):
    names = [*ROWS]
    assert dict([*islice(database.scrub(b""), 60), *database.scrub(names[60])]) == ROWS
    with (path / SQLITE_FILE).open("r+b") as file:
        file.seek(file.read().index(ROWS[names[151]]))
        file.write(b"damage")
    with pytest.raises(StoreDamaged, match=SQLITE_FILE):
        [*database.scrub(b"")]


def test_compaction_frees_small_rows_whose_neighbours_remain(database):
    def compacted_size():
        while database.compact(b"") is not None:
            pass
        return database.size()

    names, before = [b"key %04d" % number for number in range(1000)], compacted_size()
    database.write([(name, bytes(1000)) for name in names])
    database.write([(name + b" tombstone", b"") for name in names])
    database.write([(name, None) for name in names])
    assert compacted_size() - before < 300_000


def test_a_full_disk_is_waited_out(database):
    database._main.execute("PRAGMA max_page_count = 30")
    with pytest.raises(StoreError, match="No space left"):
        database.write([(b"a", b"1"), (b"z", bytes(200_000))])
    assert database.get([b"a", b"row 000"]) == [None, ROWS[b"row 000"]]
    database._main.execute("PRAGMA max_page_count = 2000")
    database.write([(b"a", b"1"), (b"z", bytes(200_000))])
    database.flush()


@pytest.mark.parametrize(("free", "is_limited"), [(2 * MIB, True), (2**40, False), (None, False)])
def test_the_log_is_reused_before_it_outgrows_the_disk(path, monkeypatch, free, is_limited):
    monkeypatch.setattr("paxoskv.member.storage._sqlite._KEPT_LOG_BYTES", MIB)
    monkeypatch.setattr("paxoskv.member.storage._sqlite.free_bytes", lambda _: free)
    rows, peak = {b"large %d" % n: Random(n).randbytes(MIB // 4) for n in range(16)}, 0
    with closing(Database.open(path)) as database:
        for row in rows.items():
            database.write([row])
            peak = max(peak, (path / SQLITE_LOG).stat().st_size)
        killed = files_of(path)
    assert (peak < 1.5 * MIB) == is_limited
    assert not is_refused(killed, path, ROWS | rows)


def test_a_row_beside_a_large_value_does_not_rewrite_that_value(database):
    database.write([(b"row 100", Random(1).randbytes(MIB))])
    before = database.size()
    database.write([(b"row 100+", b"x")])
    assert database.size() - before < 10 * PAGE


def test_compaction_frees_the_space_of_deleted_rows(database, path):
    for data in bytes(20_000), None:
        database.write(dict.fromkeys(ROWS, data).items())
        database.flush()
    assert database.size() > 4_000_000
    start = b""
    while start is not None:
        start = database.compact(start)
    assert database.size() < 100_000
    database.close()
    with closing(sqlite3.connect(path / SQLITE_FILE)) as plain:
        assert plain.execute("SELECT count(*) FROM blocks").fetchall() == [(1,)]


_WRITER = """
import sys
from itertools import count
from pathlib import Path
from paxoskv.member.storage.engines import open_store

database = open_store(Path(sys.argv[1]))
for number in count(1):
    database.write([(b"%d" % (number * step % 1000), b"%d" % number) for step in range(20)])
    if number % 50 == 0:
        database.flush()
    if number == 120:
        print("now", flush=True)
"""


def test_r1_a_kill_leaves_all_that_was_flushed_and_a_prefix_of_the_rest(path):
    with subprocess.Popen([sys.executable, "-c", _WRITER, path], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"now\n"
        process.kill()
    with closing(open_store(path)) as database:
        found, expected = dict(database.rows(b"")), dict(ROWS)
    assert int(found[b"0"]) >= 100
    for each in range(1, int(found[b"0"]) + 1):
        expected |= {b"%d" % (each * step % 1000): b"%d" % each for step in range(20)}
    assert found == expected


_ENDING = """
import gc, pathlib, sys
from paxoskv.member.storage.engines import open_store

database = open_store(pathlib.Path(sys.argv[1]))
database.write([(b"row 001", b"new")])
gc.collect()  # which changes the order in which a later collection frees the connections
"""
_ENDS = {
    "closed": "database.close()",
    "closed in a scan": "r = database.rows(b''); [*zip(range(99), r)]; database.close(); del r",
    "collected": "del database; gc.collect(); gc.collect()",
    "open at the exit": "",
}


@pytest.mark.parametrize("end", _ENDS)
def test_r10_the_log_is_never_deleted_because_its_path_may_lead_elsewhere(path, tmp_path, end):
    (tmp_path / "log").hardlink_to(path / SQLITE_LOG)
    subprocess.run([sys.executable, "-c", _ENDING + _ENDS[end], path], check=True)
    assert (path / SQLITE_LOG).samefile(tmp_path / "log")
    assert not is_refused(files_of(path), tmp_path / "copy", ROWS | {b"row 001": b"new"})


@pytest.mark.parametrize(
    ("name", "at"), [(SQLITE_FLUSHED, 7), (SQLITE_FILE, 0), (SQLITE_FILE, 100)]
)
def test_a_damaged_store_is_left_as_it_is(database, path, tmp_path, name, at):
    database.write([(b"row 001", b"only in the log")])
    files = files_of(path)
    files[name] = flipped(files[name], at)
    assert is_refused(files, tmp_path / "copy", ROWS)
    assert files_of(tmp_path / "copy") == files


def test_other_programs_stay_locked_out_after_readers_have_closed(database, path):
    assert [*zip(*(database.rows(b"") for _ in range(9)), strict=True)]
    code = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('VACUUM')"
    command = [sys.executable, "-c", code, path / SQLITE_FILE]
    assert b"is locked" in subprocess.run(command, capture_output=True, check=False).stderr


@pytest.mark.usefixtures("database")
def test_a_store_in_use_is_refused_and_never_made_again(path):
    with pytest.raises(DirectoryError, match="in use by another process"):
        open_store(path)
    with pytest.raises(StoreError, match="exists"):
        Database.create(path, [])


def test_r1_a_read_after_a_write_is_never_from_the_block_before_it(database):
    assert database.get([b"row 001"]) == [ROWS[b"row 001"]]
    database.write([(b"row 001", b"new")])
    assert database.get([b"row 001"]) == [b"new"]


def test_r1_after_a_failed_sync_of_the_log_every_change_is_refused(path, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    database = Database.open(path)
    with monkeypatch.context() as patch:
        patch.setattr(File, "sync", fail)
        with pytest.raises(StoreError, match="Input/output error"):
            database.flush()
    for change in partial(database.write, [(b"a", b"1")]), database.flush, database.close:
        with pytest.raises(StoreError, match="Input/output error"):
            change()


def test_r1_no_write_runs_beside_the_copy_of_a_log_that_it_could_restart(path, monkeypatch):
    """Before SQLite 3.51.3, that loses pages. Any other copy must not hold writes up."""
    connect, patience, writes, overlapped = sqlite3.connect, [], [], []

    def write_meanwhile(statement):
        if "wal_checkpoint" in statement and patience:
            writes.append(thread.submit(database.write, [(b"meanwhile", b"")]))
            overlapped.append(not wait(writes, patience.pop()).not_done)

    def connect_and_trace(*args, **options):
        connection = connect(*args, **options)
        connection.set_trace_callback(write_meanwhile)
        return connection

    def flush(seconds):
        patience.append(seconds)
        database.flush()
        writes.pop().result()

    monkeypatch.setattr(sqlite3, "connect", connect_and_trace)
    with closing(Database.open(path)) as database, ThreadPoolExecutor(1) as thread:
        flush(0.1)
        database.write([(b"not copied yet", b"")])
        flush(60)
        flush(0.1)  # the last flush has also copied the write that ran beside it
    assert overlapped == [False, True, False]
