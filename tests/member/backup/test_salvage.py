"""A backup from damaged data directories."""

from __future__ import annotations

import errno
import os
import shutil

import pytest

from paxoskv._base.identity import Address, Epoch, Member
from paxoskv.errors import StoreDamaged
from paxoskv.member.acceptor.host import Host
from paxoskv.member.backup import _salvage
from paxoskv.member.storage import records
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.disk import SEED, TOKEN_BASE
from paxoskv.member.storage.engines import open_store
from paxoskv.paxos.messages import Ballot, Instance, Prepare
from paxoskv.paxos.purging import Purge
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import requests_payload
from tests.member.storage.conftest import engine
from tests.tools.cli.documents import blocks
from tests.tools.cli.shell import command

from .damage import ALL, KEYS, OPTION, flip, is_whole, put, rescue, saved, small_journals, value
from .files import read
from .survivors import ME, attest, deliver, fingerprint, new_directories, newcomers

__all__ = ["engine", "small_journals"]

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("engine")]


async def store(path, *requests):
    """Deliver requests, and move them from the journal to the store."""
    await deliver(path, *requests)
    await deliver(path)
    for journal in path.glob("journal-*"):
        journal.write_bytes(bytes(journal.stat().st_size))
    await deliver(path)


async def test_each_key_comes_from_a_directory_that_can_read_it(tmp_path):
    a, b, _ = new_directories(tmp_path / "old")
    for path, bad in (a, [12, 70, 149]), (b, [40, 110]):
        await store(path, *map(put, KEYS))
        for number in bad:
            flip(path, value(KEYS[number])[:32])
    before, file = fingerprint(tmp_path / "old"), tmp_path / "file"
    done = rescue(file, a, b, option=())
    assert (done.code, OPTION in done.error, file.exists()) == (6, True, False)
    done = rescue(file, a, b)
    assert saved(file) == ALL
    assert (is_whole(done), read(file.read_bytes()).summary.lacks_keys) == (True, False)
    assert done.error.count(f"other than {b} can read the live keys after 'key/") == 2
    assert fingerprint(tmp_path / "old") == before


async def test_a_rescue_that_lacks_keys_names_them_and_replaces_no_backup(tmp_path):
    a, _, _ = new_directories(tmp_path / "old")
    await store(a, *map(put, KEYS))
    file = tmp_path / "file"
    assert is_whole(rescue(file, a))
    earlier = file.read_bytes()
    flip(a, value(KEYS[70])[:32])
    for other in tmp_path / "file.incomplete-1", tmp_path / "file.incomplete-2":
        done = rescue(file, a, option=(OPTION, "--force"))
        assert (done.code, f"written to {other}." in done.error) == (6, True)
        assert file.read_bytes() == earlier
    lost = [key for key in KEYS if key not in saved(other)]
    assert KEYS[70] in lost
    assert len(lost) < 15
    after, before = KEYS[KEYS.index(lost[0]) - 1], KEYS[KEYS.index(lost[-1]) + 1]
    assert f"no directory can read all live keys after {after!r}, before {before!r}" in done.error
    piped = rescue("-", a)
    assert (piped.code, read(piped.output).latest) == (6, saved(other))
    assert (is_whole(rescue(tmp_path / "new", a)), saved(tmp_path / "new")) == (False, saved(other))


async def test_an_unreadable_value_gives_way_to_the_highest_readable_one(tmp_path):
    a, b, _ = new_directories(tmp_path / "old")
    await store(a, *[put("key", ver, 5000) for ver in range(3)], put("single", 0, 5000), put("z"))
    await store(b, put("key", 0, 5000), put("single", 0, 5000))
    flip(a, value("key", 2)[:32])
    flip(a, value("single")[:32])
    done = rescue(tmp_path / "alone", a)
    assert (is_whole(done), [*saved(tmp_path / "alone")]) == (False, ["key", "z"])
    assert read((tmp_path / "alone").read_bytes()).summary.lacks_keys
    assert f"'single' is unreadable in {a}; the backup lacks the key" in done.error
    done = rescue(tmp_path / "both", a, b)
    assert (is_whole(done), saved(tmp_path / "both")["key"]) == (True, (1, value("key", 1, 5000)))
    assert f"'key' is unreadable in {a}; the backup has version 1" in done.error


@pytest.fixture
def unreadable(monkeypatch):
    """The prefixes of the rows that fail in a damaged store, as if each had a block of its own."""
    prefixes = []

    class Damaged:
        def __init__(self, rows):
            self._rows = rows

        def close(self):
            self._rows.close()
            raise StoreDamaged("a compaction has failed")

        def get(self, names):
            self._check(names[0])
            return self._rows.get(names)

        def rows(self, start, end):
            for name, data in self._rows.rows(start, end):
                self._check(name)
                yield name, data

        def _check(self, name):
            if name.startswith((*prefixes,)):
                raise StoreDamaged(repr(name))

    def open_damaged(path):
        return Damaged(open_store(path)) if path.name == "damaged" else open_store(path)

    monkeypatch.setattr(_salvage, "open_store", open_damaged)
    return prefixes


async def damaged(path, *requests):
    """Store requests, and make sure that the directory must be salvaged."""
    await store(path, put("~", 0, 5000), put("~", 1, 5000), put("~", 2, 5000), *requests)
    flip(path, value("~", 1)[:32])


async def test_a_deleted_key_stays_deleted_or_is_said_to_be_back(tmp_path, unreadable):
    a, b, _ = new_directories(tmp_path / "old")
    await store(b, put("gone"))
    await damaged(a, put("gone"), put("gone", 1, 0))
    file = tmp_path / "file"
    unreadable[:] = [records.register_name(records.registers_prefix("gone"), 1)]
    assert (is_whole(rescue(file, a, b)), saved(file)["gone"]) == (True, (1, None))
    unreadable[:] = [records.summary_name("gone", dead=True)]
    done = rescue(other := tmp_path / "other", a, b)
    assert (is_whole(done), saved(other)["gone"]) == (True, (0, value("gone")))
    assert "deleted keys from the first, to the last: they may have their values" in done.error


@pytest.mark.parametrize("is_in_journal", [False, True])
async def test_r9_an_unreadable_key_is_not_taken_for_purged(tmp_path, unreadable, is_in_journal):
    a, b, _ = new_directories(tmp_path / "old")
    await store(b, put("j/kept"), put("j/purged"))
    await store(a, put("j/kept"), put("j/l"), Purge("j/", "j0", 2, ("j/kept", "j/l")))
    await damaged(a)
    if is_in_journal:
        await deliver(a, Prepare(Instance("j/kept", 3), Ballot(1, ME)))
    unreadable[:] = [records.summary_name("j/kept")]
    assert is_whole(rescue(tmp_path / "file", a, b))
    assert saved(tmp_path / "file")["j/kept"] == (0, value("j/kept"))
    assert "j/purged" not in saved(tmp_path / "file")


@pytest.mark.parametrize(
    ("row", "whole", "said"),
    [
        (records.PURGING, True, "deleted keys may have their values again"),
        (records.MEMBERSHIP, True, "cannot tell its members"),
        (records.FILLING, True, "may lack any key"),
        (SEED, False, "cannot read all of its journal"),
        (records.OWNER, True, ""),
        (TOKEN_BASE, True, ""),
    ],
)
async def test_the_rows_that_describe_a_member_may_be_lost(tmp_path, unreadable, row, whole, said):
    (a,) = init_cluster(tmp_path / "old", [Address("127.0.0.1", 1)], 12345)
    await damaged(a, put("key"))
    unreadable[:] = [row]
    done = rescue(tmp_path / "file", a)
    assert (is_whole(done), said in done.error, "key" in saved(tmp_path / "file")) == (
        whole,
        True,
        True,
    )
    assert (12345).to_bytes(2) in (tmp_path / "file").read_bytes()[:80]


@pytest.mark.parametrize("rows", [[records.FILLING], [records.FILLING, records.MEMBERSHIP]])
async def test_only_a_first_member_is_filled_without_its_row(tmp_path, unreadable, rows):
    first, _, _ = new_directories(tmp_path / "old")
    (later, _), epoch = newcomers(first, 2)
    await deliver(later, then=epoch)
    unreadable[:] = rows
    for path, whole in (first, True), (later, False):
        await damaged(path, put("key"))
        done = rescue("-", path)
        assert (is_whole(done), "key" in read(done.output).latest) == (whole, True)


async def test_a_damaged_newcomer_is_no_part_of_a_majority(tmp_path, unreadable):
    (a, b), epoch = newcomers(*new_directories(tmp_path / "old", 1), 2)
    for path in a, b:
        await deliver(path, put("early"), then=epoch)
    await damaged(a, put("late"))
    unreadable[:] = [records.summary_name("late")]
    assert "may lack keys" in rescue("-", a, b, option=()).error
    assert not is_whole(rescue("-", a, b))


@pytest.mark.parametrize("doubt", [None, "removed", records.FILLING, records.MEMBERSHIP])
async def test_a_directory_that_may_lack_any_key_does_not_make_up_for_a_gap(
    tmp_path, unreadable, doubt
):
    a, b, _ = new_directories(tmp_path / "old")
    await damaged(a, put("early"), put("late"))
    await damaged(b, put("early"))
    unreadable[:] = [records.summary_name("late")]
    if doubt == "removed":
        await deliver(b, then=Epoch(2, (Member(b"n" * 16, Address("127.0.0.1", 9)),)))
    elif doubt:
        unreadable.append(doubt)
    done = rescue(tmp_path / "file", a, b)
    assert "late" not in saved(tmp_path / "file")
    assert is_whole(done) == (not doubt)
    assert ("no directory can read all live keys after 'early'" in done.error) == bool(doubt)


async def test_the_records_around_a_damaged_one_are_replayed(tmp_path):
    a, b, _ = new_directories(tmp_path / "old")
    await store(b, put("before"), put("lost"))
    await attest(a, to=b)
    with hold_directory(a) as held:
        host = Host(held.identity, held.disk())
        for number, request in enumerate([put("before", 1), put("lost", 1), put("after")]):
            host.answer(ME, requests_payload(number, [to_array(request, ME)]))
            await host.durable()
    flip(a, value("lost", 1)[:32], "journal-*")
    assert OPTION in rescue(tmp_path / "file", a, option=()).error
    for directories, whole, lost in ([a], False, {}), ([a, b], True, {"lost": 0}):
        done = rescue(file := tmp_path / str(whole), *directories)
        versions = {key: ver for key, (ver, _) in saved(file).items()}
        assert (is_whole(done), versions) == (whole, {"before": 1, "after": 0} | lost)
        assert f"{a} cannot read all of its journal" in done.error


@pytest.mark.parametrize("lost", ["journal-1", "store", "store/*.s[sq]*"])
async def test_whole_files_may_be_lost(tmp_path, lost):
    a, b, _ = new_directories(tmp_path / "old")
    for path in a, b:
        await store(path, put("key"))
    for path in a.glob(lost):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert OPTION in rescue(tmp_path / "file", a, b, option=()).error
    assert (is_whole(rescue(tmp_path / "file", a, b)), [*saved(tmp_path / "file")]) == (
        True,
        ["key"],
    )
    assert not is_whole(rescue(tmp_path / "alone", a))


async def test_a_bad_sector_costs_only_its_keys(tmp_path, monkeypatch):
    a, _, _ = new_directories(tmp_path / "old")
    await store(a, *map(put, KEYS))
    pread = os.pread

    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    def read_sector(*args):
        return fail() if value(KEYS[70])[:32] in (data := pread(*args)) else data

    monkeypatch.setattr(shutil, "copyfile", fail)
    monkeypatch.setattr(os, "pread", read_sector)
    assert OPTION in rescue(tmp_path / "file", a, option=()).error
    assert not is_whole(rescue(tmp_path / "file", a))
    assert 110 < len(saved(tmp_path / "file")) < len(KEYS)


async def test_the_command_of_the_manual(tmp_path, monkeypatch):
    a, _, _ = new_directories(tmp_path / "old")
    await damaged(a, put("key"))
    monkeypatch.chdir(tmp_path)
    (printed,) = (each for each in blocks("docs/backup.md", "bash") if OPTION in each)
    _, *words = printed.replace("survivor", str(a)).split()
    assert (is_whole(command(*words)), "key" in saved(tmp_path / words[1])) == (True, True)


def test_the_option_needs_directories(tmp_path):
    assert command("backup", str(tmp_path / "file"), OPTION, cluster=["127.0.0.1:1"]).code == 2
