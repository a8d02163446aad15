"""A held directory is the only one that changes, and its checks act only on proof."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
import sys
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from paxoskv._base.identity import Address
from paxoskv.errors import DirectoryError, StoreError
from paxoskv.member.storage import binding
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import REFUSED_MARK, hold_directory
from paxoskv.member.storage.disk import STORE, FilesDeletedError
from paxoskv.member.storage.engines import Engine, open_store
from paxoskv.member.storage.identity_file import IDENTITY_FILE
from paxoskv.member.storage.rows import SQLITE_FILE, SQLITE_LOG
from tests.conftest import needs_rocksdict
from tests.support.directories import fingerprint, put_at, use_small_journals

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can bind a path")

ADDRESS = Address("127.0.0.1", 1)
only_sqlite = pytest.mark.parametrize("engine", [Engine.SQLITE], indirect=True)


@pytest.fixture
def path(tmp_path, engine, monkeypatch):
    use_small_journals(monkeypatch)
    return init_cluster(tmp_path / "own", [ADDRESS])[0]


@pytest.fixture
def other(tmp_path, path):
    """A copy, so that no check of an identity keeps the member out of it."""
    return shutil.copytree(path, tmp_path / "other")


def work(rows):
    """Do everything for which an engine opens, creates or deletes files."""
    rows.write([(b"x", b"written")])
    rows.flush()
    snapshots = [rows.rows(b"x") for _ in range(6)]
    assert [*map(next, snapshots)] == [(b"x", b"written")] * 6
    snapshots.clear()
    rows.compact(b"")


@pytest.mark.parametrize("is_open", [False, True], ids=["starting", "serving"])
def test_r10_another_directory_at_the_path_is_left_alone(path, other, is_open):
    before = fingerprint(other)
    with hold_directory(path) as held:
        keys = held.disk().open()[0] if is_open else None
        hidden = put_at(path, other)
        work((keys or held.disk().open()[0]).rows)
        held.disk().open()
        with pytest.raises(DirectoryError, match=f"^{path} now leads .* data is in {hidden}:"):
            held.check()
        held.refuse(ADDRESS)
        for file in hidden.rglob("*"):
            os.utime(file, (0, 0))  # spares the wait for a later second
        held.reveal_changes(needs_journal=True)
    assert fingerprint(path) == before
    assert (hidden / REFUSED_MARK).exists()
    with hold_directory(hidden) as held:
        assert held.disk().open()[0].rows.get([b"x"]) == [b"written"]


def test_r10_another_store_in_the_directory_is_left_alone(path, other):
    before = fingerprint(other / STORE)
    with hold_directory(path) as held:
        keys, _ = held.disk().open()
        put_at(path / STORE, other / STORE)
        work(keys.rows)
        with pytest.raises(FilesDeletedError, match=f"^{path / STORE} was deleted or replaced"):
            held.check()
    assert fingerprint(path / STORE) == before


@only_sqlite
def test_r10_a_swap_while_sqlite_connects_does_not_misplace_its_log(path, other, monkeypatch):
    connect, before = sqlite3.connect, fingerprint(other)

    def connect_and_swap(*args, **options):
        connection = connect(*args, **options)
        if other.exists():
            put_at(path, other)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_and_swap)
    with hold_directory(path) as held:
        work(held.disk().open()[0].rows)
        assert not [*held.bound.glob("store/*-shm")]
    assert fingerprint(path) == before


@only_sqlite
def test_r10_sqlite_does_not_follow_a_mount(path, other, monkeypatch):
    with hold_directory(path) as held:
        held.disk().open()
        monkeypatch.setattr(Path, "resolve", lambda _: other / STORE)  # as under a mount
        with pytest.raises(StoreError, match="its path leads to another directory"):
            held.disk().open()


@only_sqlite
@pytest.mark.parametrize("reads", range(4))
def test_r10_sqlite_never_uses_a_log_that_arrives_after_the_check(path, other, monkeypatch, reads):
    with closing(open_store(other / STORE)) as rows:
        rows.write([(b"foreign", b"")])
        log = (other / STORE / SQLITE_LOG).read_bytes()
    (other / STORE / SQLITE_LOG).write_bytes(log)
    # As in a snapshot of a volume, the inode number does not tell SQLite that its file has moved.
    (other / STORE / SQLITE_FILE).unlink()
    (other / STORE / SQLITE_FILE).hardlink_to(path / STORE / SQLITE_FILE)
    counter = count()

    class Swapping(sqlite3.Connection):
        is_new = True

        def executescript(self, script):
            if self.is_new and next(counter) == reads:
                put_at(path, other)
            self.is_new = False
            return super().executescript(script)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Swapping))
    with hold_directory(path) as held:
        rows = held.disk().open()[0].rows
        work(rows)
        assert rows.get([b"foreign"]) == [None]
    assert (path / STORE / SQLITE_LOG).read_bytes() == log


@only_sqlite
def test_sqlite_goes_on_if_no_path_leads_to_its_files(path, tmp_path, monkeypatch):
    with hold_directory(path) as held:
        rows = held.disk().open()[0].rows
        monkeypatch.setattr(Path, "resolve", lambda _: tmp_path / "hidden")  # as under a mount
        rows.write([(b"x", b"written")])
        snapshots = [rows.rows(b"x") for _ in range(5)]
        assert [*map(next, snapshots)] == [(b"x", b"written")] * 5
        rows.compact(b"")


@only_sqlite
@pytest.mark.parametrize("has_proc", [True, False])
def test_a_link_that_was_changed_is_noticed(path, other, tmp_path, monkeypatch, has_proc):
    if not has_proc:
        monkeypatch.setattr(binding, "DESCRIPTORS", str(tmp_path / "no-proc"))
    link = tmp_path / "link"
    link.symlink_to(path)
    with hold_directory(link) as held:
        held.disk().open()
        link.unlink()
        link.symlink_to(other)
        where = path if has_proc else "the directory that was there before"
        with pytest.raises(DirectoryError, match=f"data is in {where}:"):
            held.check()


@pytest.mark.parametrize(
    ("engine", "pattern"),
    [
        *((Engine.SQLITE, each) for each in ("journal-1", "journal-2", "store/flushed")),
        *((Engine.SQLITE, each) for each in ("store/*.sqlite", "store/*-wal")),
        *(
            pytest.param(Engine.ROCKSDB, each, marks=needs_rocksdict)
            for each in ("store/CURRENT", "store/MANIFEST-*", "store/*.sst")
        ),
    ],
    indirect=["engine"],
)
def test_r1_a_deleted_file_is_noticed_and_kept_open(path, pattern):
    with hold_directory(path) as held:
        keys, _ = held.disk().open()
        (file := max(path.glob(pattern))).unlink()
        for call in held.check, held.disk().open:
            with pytest.raises(FilesDeletedError, match=f"^{file} was deleted"):
                call()
        assert keys.rows.get([b"identity"]) != [None]


@only_sqlite
def test_a_deleted_log_is_not_taken_for_damage_which_would_end_the_process(path):
    with hold_directory(path) as held:
        keys, _ = held.disk().open()
        (path / STORE / "rows.sqlite-wal").unlink()
        with pytest.raises(StoreError, match=r"-wal was deleted$"):
            work(keys.rows)


def test_a_deleted_directory_counts_as_deleted_although_another_is_at_its_path(path, other):
    before = fingerprint(other)
    with hold_directory(path) as held:
        held.disk().open()
        shutil.rmtree(put_at(path, other))
        with pytest.raises(FilesDeletedError):
            held.check()
    assert fingerprint(path) == before


def test_no_check_fails_without_proof(path, tmp_path, monkeypatch, caplog):
    fstat = os.fstat

    def without_links(descriptor):
        mode, inode, device, _, *rest = fstat(descriptor)
        return os.stat_result((mode, inode, device, 0, *rest))

    errors = errno.EIO, errno.ESTALE, errno.EACCES, errno.ENOENT
    failing = [Mock(side_effect=OSError(each, os.strerror(each))) for each in errors]
    changes = [(name, each) for name in ("stat", "fstat", "listdir") for each in failing]
    with hold_directory(path) as held:
        keys, _ = held.disk().open()
        for name, function in *changes, ("fstat", without_links):
            with monkeypatch.context() as patch:
                patch.setattr(os, name, function)
                held.check()
        shutil.copy(path / IDENTITY_FILE, tmp_path / "edited").replace(path / IDENTITY_FILE)
        for log in path.glob("store/LOG*"):
            log.unlink()
        held.check()
        path.rename(tmp_path / "moved")
        work(keys.rows)
        caplog.clear()
        held.check()
        held.check()
    (warning,) = caplog.messages
    assert f"would not find {path}. This member's data is in {tmp_path / 'moved'}" in warning


@needs_rocksdict
@pytest.mark.parametrize("engine", [Engine.ROCKSDB], indirect=True)
def test_tables_that_compaction_deletes_during_a_check_are_not_missed(path, monkeypatch):
    iterdir = Path.iterdir
    with hold_directory(path) as held:
        keys, _ = held.disk().open()
        tables = [*path.glob("store/*.sst")]
        monkeypatch.setattr(Path, "iterdir", lambda folder: work(keys.rows) or iterdir(folder))
        held.check()
        assert not any(table.exists() for table in tables)


def test_errors_name_the_path_that_the_user_gave(path):
    for file in *path.glob("store/*.sst"), *path.glob("store/*.sqlite"):
        file.unlink()
        file.mkdir()
    with pytest.raises(StoreError, match=f"^{path}/store") as raised, hold_directory(path) as held:
        held.disk().open()
    assert "/proc/" not in str(raised.value)
