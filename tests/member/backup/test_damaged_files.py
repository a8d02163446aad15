"""A rescue saves the intact files of a store that does not open, and never takes them for all."""

from __future__ import annotations

import os
import shutil
from contextlib import closing

import pytest

from paxoskv.member.storage import records
from paxoskv.member.storage.engines import Engine, open_store
from paxoskv.member.storage.rows import SQLITE_FLUSHED, SQLITE_LOG
from paxoskv.paxos.acceptor import Register
from paxoskv.paxos.messages import FAST, Vote
from tests.conftest import needs_rocksdict
from tests.member.storage.conftest import engine

from .damage import ALL, KEYS, flip, is_whole, put, rescue, saved, small_journals, value
from .files import read
from .survivors import chosen, deliver, fingerprint, new_directories

__all__ = ["engine", "small_journals"]

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("engine")]
only_rocksdb = pytest.mark.parametrize(
    "engine", [pytest.param(Engine.ROCKSDB, marks=needs_rocksdict)], indirect=True
)
only_sqlite = pytest.mark.parametrize("engine", [Engine.SQLITE], indirect=True)

LAST = {"last": (0, value("last"))}


def add_table(path, *rows):
    with closing(open_store(path / "store")) as store:
        store.write(rows)


def register(key, ver, *, size=300, is_chosen=True):
    """Return the row of a register."""
    proposal = put(key, ver, size).proposal
    vote = Register(FAST, Vote(FAST, proposal, append=False))
    data = records.dump_register(Register(chosen=proposal) if is_chosen else vote, is_chosen)
    return records.register_name(records.registers_prefix(key), ver), data


def summary(key, ver, *, dead=False):
    """Return the row of a summary with one chosen version."""
    return records.summary_name(key, dead=dead), records.dump_summary(ver, ver, ver, [ver])


def single(key):
    """Return the only row of a key with one version."""
    return records.summary_name(key), records.dump_only(0, True, register(key, 0)[1])


def table_with(path, needle):
    (table,) = (each for each in path.glob("store/*.sst") if needle in each.read_bytes())
    return table


def truncate(file):
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


@only_rocksdb
@pytest.mark.parametrize("how", ["data", "metadata", "truncated", "missing"])
async def test_a_damaged_table_hides_no_other(tmp_path, how):
    a, b, _ = new_directories(tmp_path / "old")
    await deliver(a, put("last"))
    add_table(a, *map(single, KEYS))
    add_table(a, single("a"), single("z"))
    table = table_with(a, value("z"))
    match how:
        case "data" | "metadata":
            flip(table.parent, value("z")[:32] if how == "data" else b"Bytewise", table.name)
        case "truncated":
            truncate(table)
        case "missing":
            table.unlink()
    before, file = fingerprint(a), tmp_path / "file"
    done = rescue(file, a)
    assert (is_whole(done), saved(file)) == (False, ALL | LAST)
    assert "may be older or missing, or back after they were deleted" in done.error
    assert fingerprint(a) == before
    if how == "metadata":
        await deliver(b, put("z"))
        assert (is_whole(rescue(file, a, b)), len(saved(file))) == (True, len(ALL) + 2)


@only_rocksdb
@pytest.mark.parametrize("is_readable", [False, True])
async def test_the_manifest_may_have_lost_tables(tmp_path, is_readable):
    a, _, _ = new_directories(tmp_path / "old")
    await deliver(a, put("last"))
    with closing(open_store(a / "store")) as store:
        manifest = a / "store" / (a / "store/CURRENT").read_text().strip()
        earlier = manifest.read_bytes()
        store.write(map(single, KEYS))
    manifest.write_bytes(earlier if is_readable else bytes(len(earlier)))
    os.truncate(a / "journal-1", (a / "journal-1").stat().st_size - 1)  # it proves nothing now
    assert (is_whole(rescue(tmp_path / "file", a)), saved(tmp_path / "file")) == (False, ALL | LAST)


@only_rocksdb
async def test_rows_that_no_longer_fit_together_count_one_by_one(tmp_path):
    a, _, _ = new_directories(tmp_path / "old")
    add_table(a, register("lost vote", 1, size=9, is_chosen=False), single("gone"), single("old"))
    lost = register("lost vote", 1), register("gone", 1, size=0), register("old", 1)
    add_table(a, *lost, summary("unlisted", 1))
    kept = summary("lost vote", 1), summary("gone", 1, dead=True), register("unlisted", 1)
    add_table(a, *kept, single("later"), register("later", 1))
    table_with(a, value("old", 1)).unlink()
    done = rescue(file := tmp_path / "file", a)
    assert saved(file) == {
        "gone": (1, None),
        "later": (1, value("later", 1)),
        "lost vote": (1, value("lost vote", 1, 9)),
        "old": (0, value("old")),
        "unlisted": (1, value("unlisted", 1)),
    }
    assert "version 1 of 'lost vote' rests on votes alone" in done.error
    assert read(file.read_bytes()).summary.uncertain == 1


@only_rocksdb
async def test_r9_a_repair_brings_no_key_back_where_the_store_is_readable(tmp_path):
    a, _, _ = new_directories(tmp_path / "old")
    await deliver(a)
    add_table(a, single("j/purged"))
    add_table(a, (records.summary_name("j/purged"), None), *map(single, KEYS))
    flip(a, value(KEYS[70])[:32])
    assert not is_whole(rescue(tmp_path / "file", a))
    assert KEYS[0] in saved(tmp_path / "file")
    assert "j/purged" not in saved(tmp_path / "file")


@only_rocksdb
async def test_a_repair_that_fails_costs_no_other_key(tmp_path, monkeypatch):
    monkeypatch.setattr("paxoskv.member.storage.repair.Rdict", None)
    a, _, _ = new_directories(tmp_path / "old")
    add_table(a, *map(single, KEYS))
    flip(a, value(KEYS[70])[:32])
    done = rescue(tmp_path / "file", a)
    assert (done.code, "cannot read the intact tables" in done.error) == (6, True)
    assert KEYS[0] in saved(tmp_path / "file")


@only_sqlite
@pytest.mark.parametrize("name", [SQLITE_FLUSHED, SQLITE_LOG])
async def test_an_sqlite_database_is_read_without_its_other_files(tmp_path, name):
    a, _, _ = new_directories(tmp_path / "old")
    await deliver(a, put("last"))
    with closing(open_store(a / "store")) as store:
        for key in KEYS:
            store.write([single(key)])
        store.flush()
        killed = shutil.copytree(a, tmp_path / "killed")
    truncate(killed / "store" / name)
    assert (is_whole(rescue(tmp_path / "file", killed)), saved(tmp_path / "file")) == (
        False,
        ALL | LAST,
    )


@only_rocksdb
async def test_a_repair_hides_no_second_history(tmp_path):
    a, b, _ = new_directories(tmp_path / "old")
    await deliver(a, chosen("key", 0, "a"), chosen("key", 1, "c"))
    await deliver(a)
    await deliver(b, chosen("key", 0, "b"))
    for journal in a.glob("journal-*"):
        journal.unlink()
    assert "the directories disagree on 'key'" in rescue(tmp_path / "file", a, b).error


async def test_the_journal_is_read_without_any_store(tmp_path):
    a, _, _ = new_directories(tmp_path / "old")
    await deliver(a, put("last"))
    for file in a.glob("store/*"):
        file.unlink()
    assert (is_whole(rescue(tmp_path / "file", a)), saved(tmp_path / "file")) == (False, LAST)
