"""Which files `paxoskv backup` replaces, and which it keeps."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from stat import S_ISDIR

import pytest

from bench.harness.cluster import PAXOSKV
from paxoskv.member.backup.file import BackupError, Guarantee
from paxoskv.member.backup.saving import writing
from paxoskv.sync import open_kv
from tests.support.waiting import until
from tests.tools.cli.shell import command

from .damage import is_whole, put, rescue, saved, small_journals
from .files import make
from .survivors import deliver, new_directories

__all__ = ["small_journals"]

ITEMS = [("a", 0, b"\x01")]


@pytest.fixture
def kv(paxoskv_cluster):
    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        for key in "abcd":
            kv.put(key, 1)
        yield kv


@pytest.fixture
def file(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups/file"


@pytest.fixture
def back_up(paxoskv_cluster, file):
    def back_up(*options):
        words = "backup", str(file), "--timeout=60", *options
        return command(*words, cluster=paxoskv_cluster.addresses)

    return back_up


def live_keys(file):
    """Return the live keys of each file in the folder of ``file``."""
    return {
        each.name: "".join(key for key, (_, value) in sorted(saved(each).items()) if value)
        for each in file.parent.iterdir()
    }


@pytest.mark.heavy
def test_a_timer_keeps_the_last_good_backup_and_one_current_one(kv, file, back_up):
    assert back_up().code == 0
    kv.delete("d")
    assert (back_up().code, live_keys(file)) == (0, {"file": "abc"})
    for key in "abc":
        kv.delete(key)
    for key in "xyz":
        kv.put(key, 1)
        done = back_up()
        assert (done.code, live_keys(file)) == (6, {"file": "abc", "file.new-1": key})
        assert f"The new backup is {file}.new-1" in done.error
        kv.delete(key)
    assert back_up().code == 6
    assert live_keys(file) == {"file": "abc", "file.new-1": "z", "file.new-2": ""}
    assert (back_up("--force").code, live_keys(file)["file"]) == (0, "")


@pytest.mark.parametrize(
    "earlier",
    [make(ITEMS), make(ITEMS)[:40], b"paxoskv backup, format 2\n"],
    ids=["of another cluster", "truncated", "of a later release"],
)
@pytest.mark.usefixtures("kv")
def test_another_backup_is_replaced_only_by_force(file, back_up, earlier):
    file.write_bytes(earlier)
    assert (back_up().code, file.read_bytes()) == (6, earlier)
    assert back_up("--force").code == 0
    assert live_keys(file) == {"file": "abcd", "file.new-1": "abcd"}


@pytest.mark.usefixtures("kv")
def test_an_empty_file_is_replaced_and_any_other_file_never(file, back_up):
    file.write_bytes(b"precious")
    assert "not a paxoskv backup, and is unchanged" in back_up("--force").error
    assert ([*file.parent.iterdir()], file.read_bytes()) == ([file], b"precious")
    file.write_bytes(b"")
    assert (back_up().code, live_keys(file)) == (0, {"file": "abcd"})


@pytest.mark.heavy
def test_backups_that_cannot_be_compared_are_kept_up_to_a_limit(file, back_up, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    assert "is complete, but its keys were not counted" in back_up().error
    for _ in range(20):
        assert "cannot be compared" in back_up().error
    done = back_up()
    assert (done.code, "no backup was made" in done.error) == (6, True)
    assert len(live_keys(file)) == 21


@pytest.mark.heavy
async def test_a_rescue_replaces_only_a_rescue_whose_versions_it_has(tmp_path, file):
    behind, ahead, _ = new_directories(tmp_path / "old")
    await deliver(behind, put("a"))
    await deliver(ahead, put("a"), put("a", 1))
    wholes = [is_whole(rescue(file, each)) for each in (behind, ahead, ahead, behind)]
    assert wholes == [True, True, True, False]
    assert [saved(each)["a"][0] for each in sorted(file.parent.iterdir())] == [1, 0]
    cluster = bytes.fromhex(command("inspect", str(file)).json[0]["cluster"])
    file.write_bytes(online := make(ITEMS, cluster=cluster))
    done = rescue(file, ahead)
    assert (done.code, "online backup" in done.error, file.read_bytes()) == (6, True, online)
    assert command("inspect", f"{file}.new-1", "--supersedes", str(file)).code == 1
    assert is_whole(rescue(file, ahead, option=("--force",)))


@pytest.mark.processes
@pytest.mark.usefixtures("kv")
def test_a_second_run_is_refused_and_a_killed_one_is_cleaned_up(file, back_up):
    assert back_up().code == 0
    earlier = file.read_bytes()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        words = "backup", file, "--timeout=100", f"--cluster=127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen([*PAXOSKV, *words]) as first:
            try:
                until(lambda: len([*file.parent.glob("*.partial")]) == 2)
                done = back_up()
            finally:
                first.send_signal(signal.SIGKILL)
    assert (done.code, "another backup is writing" in done.error) == (6, True)
    assert file.read_bytes() == earlier
    assert (back_up().code, live_keys(file)) == (0, {"file": "abcd"})


def save_empty_backup(file):
    with writing(file, lambda *_: None) as writer:
        writer.begin(bytes(16), 0)
        writer.finish(Guarantee.ACKNOWLEDGED)


@pytest.mark.parametrize("has_locks", [True, False])
def test_any_backup_deletes_what_a_run_has_left_long_ago(file, monkeypatch, has_locks):
    def flock(*_):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", flock)
    hours = {".paxoskv-backup-a.partial": 23, ".paxoskv-backup-a-1.partial": 23}
    hours |= (kept := {".paxoskv-backup-b-1.partial": 11, "notes.partial": 23})
    for name, age in hours.items():
        (file.parent / name).touch()
        os.utime(file.parent / name, (0, time.time() - age * 3600))
    with writing(file, lambda *_: None) as running:
        running.begin(bytes(16), 0)
        running.finish(Guarantee.ACKNOWLEDGED)
        save_empty_backup(file.with_name("other") if has_locks else file)
    assert {each.name for each in file.parent.iterdir()} - {"other"} == {"file", *kept}


def test_a_backup_is_on_disk_before_it_gets_its_name_and_the_name_afterwards(file, monkeypatch):
    def note(descriptor):
        status = os.fstat(descriptor)
        synced.append(("directory" if S_ISDIR(status.st_mode) else status.st_size, file.exists()))

    synced = []
    monkeypatch.setattr(os, "fsync", note)
    save_empty_backup(file)
    assert synced == [(file.stat().st_size, False), ("directory", False), ("directory", True)]


def test_the_lock_file_of_a_run_that_has_just_ended_admits_no_second_writer(file, monkeypatch):
    def after_the_next_run_has_begun(descriptor, operation, flock=fcntl.flock):
        (lock,) = file.parent.iterdir()
        lock.unlink()
        lock.touch()
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", after_the_next_run_has_begun)
    with pytest.raises(BackupError, match="another backup is writing"):
        save_empty_backup(file)
    assert not file.exists()
