"""Every sync of a data directory, in its order (R1). Only ``tests/hosts`` really cuts the power."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing

import pytest

from paxoskv._base.identity import Address
from paxoskv.member.storage._upgrade import upgrade
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.engines import Engine, create_store, open_store
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.records import owner_row
from tests.conftest import needs_rocksdict
from tests.support.directories import use_small_journals
from tests.support.syncs import recorded_steps

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux names a descriptor")

A, B = Address("a", 1), Address("b", 1)
FLUSH = ["sync store/rows.sqlite-wal", "sync store/flushed"]
only_sqlite = pytest.mark.parametrize("engine", [Engine.SQLITE], indirect=True)


@pytest.fixture(autouse=True)
def _small_journals(monkeypatch):
    use_small_journals(monkeypatch)


@pytest.fixture
def path(tmp_path, engine):
    return init_cluster(tmp_path / "cluster", [A])[0]


@pytest.mark.usefixtures("engine")
def test_r1_a_new_store_is_synced_with_its_name(tmp_path):
    with recorded_steps(tmp_path) as steps:
        create_store(tmp_path / "store", [(b"a", b"1")])
    assert steps[-2:] == ["sync store", "sync ."]


def test_r1_a_new_cluster_is_synced_before_and_after_it_gets_its_name(tmp_path):
    with recorded_steps(tmp_path) as steps:
        init_cluster(tmp_path / "new", [A])
    assert [step for step in steps if "/store" not in step] == [
        "sync .new.init/1/acceptor.toml",
        "sync .new.init/1",  # by the store, for its name
        "sync .new.init/1",  # after the modes were set
        "sync .new.init",
        "rename to new",
        "sync .",
    ]


@pytest.mark.usefixtures("engine")
def test_r1_the_copies_of_a_restored_store_are_synced(tmp_path):
    with recorded_steps(tmp_path) as steps:
        _, second = init_cluster(tmp_path / "new", [A, B], load=lambda _: steps.clear())
    names = [file.name for file in second.glob("store/*") if file.stat().st_size]
    assert {f"sync .new.init/2/store/{name}" for name in names} | {"sync .new.init/2/store"} <= {
        *steps
    }


@only_sqlite
def test_r1_the_journal_is_on_disk_before_the_store_relies_on_it(path):
    with hold_directory(path) as held:
        with recorded_steps(path) as steps:
            held.disk().open()
        assert steps == [
            *("sync journal-1.new", "rename to journal-1", "sync ."),
            *("sync journal-2.new", "rename to journal-2", "sync ."),
            *FLUSH,
        ]


def test_r1_the_journal_syncs_what_it_replays_and_what_it_adds(tmp_path):
    Journal.create(tmp_path)
    with closing(Journal.open(tmp_path, b"seed")) as journal, recorded_steps(tmp_path) as steps:
        assert [*journal.replay(0)] == []
        journal.rotate()
        journal.add(b"record")
        journal.sync()
    assert steps == ["sync journal-1", "sync journal-2", "sync journal-2"]


@only_sqlite
def test_r10_the_marks_are_synced_with_their_names(path):
    with hold_directory(path) as held, recorded_steps(path) as steps:
        held.mark_memory()
        held.refuse(B)
    assert steps[-4:] == ["sync served-from-memory", "sync .", "sync refused", "sync ."]


@only_sqlite
@pytest.mark.parametrize("call", [("flush",), ("compact", b""), ("close",)], ids=lambda c: c[0])
def test_r1_sqlite_syncs_its_log_before_the_count_of_its_writes(path, call):
    with closing(open_store(path / "store")) as rows, recorded_steps(path) as steps:
        rows.write([(b"a", b"1")])
        getattr(rows, call[0])(*call[1:])
        assert steps == FLUSH


@only_sqlite
def test_r1_sqlite_is_told_to_sync_when_it_copies_its_log(path, monkeypatch):
    connect, connections = sqlite3.connect, []

    def connect_and_keep(*args, **options):
        connections.append(connect(*args, **options))
        return connections[-1]

    monkeypatch.setattr(sqlite3, "connect", connect_and_keep)
    with closing(open_store(path / "store")) as rows:
        rows.flush()
        for pragma in "synchronous", "fullfsync":
            assert {each.execute(f"PRAGMA {pragma}").fetchone() for each in connections} == {(1,)}


@needs_rocksdict
@pytest.mark.parametrize("engine", [Engine.ROCKSDB], indirect=True)
def test_r1_a_flush_of_rocksdb_writes_a_table_and_on_macos_empties_the_cache(path, monkeypatch):
    with closing(open_store(path / "store")) as rows, recorded_steps(path) as steps:
        monkeypatch.setattr("paxoskv.member.storage._rocks.platform", "darwin")
        rows.write([(b"a", b"flushed row")])
        rows.flush()
        assert any(b"flushed row" in table.read_bytes() for table in path.glob("store/*.sst"))
        assert steps == ["sync store"]


@needs_rocksdict
@pytest.mark.parametrize("engine", [Engine.ROCKSDB], indirect=True)
def test_r10_an_identity_row_is_flushed_at_once(path, tmp_path, monkeypatch):
    """The flush that RocksDB makes when it closes is not relied on."""
    with hold_directory(path) as held, closing(open_store(path / "store")) as rows:
        rows.write([(b"identity", owner_row(held.identity, 5))])
    flush, flushed = type(rows).flush, []

    def flush_and_record(store):
        flushed.extend(store.get([b"identity"]))
        flush(store)

    monkeypatch.setattr(type(rows), "flush", flush_and_record)
    with closing(open_store(path / "store")) as rows:
        upgrade(path, rows, held.identity)
    assert flushed.pop() == owner_row(held.identity, 8)
    init_cluster(tmp_path / "restored", [A, B], load=lambda _: None)
    first, second, copy_of_first = flushed
    assert first != second == copy_of_first
