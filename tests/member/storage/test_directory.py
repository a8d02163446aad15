"""Data directories: made whole or not at all, and held by one process."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import pytest

from paxoskv._base.identity import Address, new_cluster
from paxoskv.errors import DirectoryError, StoreError
from paxoskv.member.storage import directory, files
from paxoskv.member.storage.creation import init_cluster, init_newcomer
from paxoskv.member.storage.directory import MEMORY_MARK, hold_directory
from paxoskv.member.storage.disk import STORE
from paxoskv.member.storage.engines import Engine, default_engine
from paxoskv.member.storage.identity_file import IDENTITY_FILE
from paxoskv.member.storage.journal import NAMES
from paxoskv.member.storage.rows import SQLITE_FILE, SQLITE_FLUSHED, SQLITE_LOG

ADDRESSES = [Address("a.example", 1), Address("b.example", 2), Address("::1", 3)]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new cluster, which no test changes."""
    made = tmp_path_factory.mktemp("made") / "cluster"
    init_cluster(made, ADDRESSES)
    return made


@pytest.fixture
def directories(made: Path, tmp_path: Path) -> list[Path]:
    """The data directories of a new cluster. To make one for each test would take longer."""
    shutil.copytree(made, tmp_path / "cluster")
    return [tmp_path / "cluster" / str(number) for number, _ in enumerate(ADDRESSES, 1)]


def test_r10_each_acceptor_of_a_cluster_has_an_identity_of_its_own(
    directories: list[Path],
) -> None:
    assert [path.name for path in directories] == ["1", "2", "3"]
    identities = []
    for path in directories:
        with hold_directory(path) as directory:
            identities.append(directory.identity)
    assert len({identity.cluster for identity in identities}) == 1
    assert len({identity.members for identity in identities}) == 1
    assert [identity.address for identity in identities] == ADDRESSES
    assert len({identity.acceptor for identity in identities}) == 3


def test_two_clusters_share_no_id(tmp_path: Path, directories: list[Path]) -> None:
    (other, *_) = init_cluster(tmp_path / "other", ADDRESSES)
    with hold_directory(directories[0]) as ours, hold_directory(other) as theirs:
        assert ours.identity.cluster != theirs.identity.cluster


def test_init_never_touches_what_exists(tmp_path: Path, directories: list[Path]) -> None:
    before = {path: path.read_text() for path in tmp_path.rglob("*.toml")}
    for base in (tmp_path / "cluster", tmp_path / "cluster" / "1", directories[0] / IDENTITY_FILE):
        with pytest.raises(DirectoryError, match="exists already, and nothing was changed"):
            init_cluster(base, ADDRESSES)
    assert {path: path.read_text() for path in tmp_path.rglob("*.toml")} == before
    assert [path.name for path in tmp_path.iterdir()] == ["cluster"], "nothing may be left over"


def test_init_leaves_nothing_half_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for bad in ([], [ADDRESSES[0]] * 2, [Address("a", port) for port in range(1, 20)]):
        with pytest.raises(ValueError, match=r"address|acceptors"):
            init_cluster(tmp_path / "cluster", bad)
    (tmp_path / "file").write_text("")
    with pytest.raises(DirectoryError):
        init_cluster(tmp_path / "file" / "cluster", ADDRESSES)

    def no_space(_: Path) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("paxoskv.member.storage.creation.sync_directory", no_space)
    with pytest.raises(DirectoryError, match="No space left"):
        init_cluster(tmp_path / "cluster", ADDRESSES)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_init_takes_an_empty_directory_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be the working directory of the user, or the mount point of a volume."""
    empty = tmp_path / "empty"
    empty.mkdir(mode=0o750)
    before = empty.stat()
    monkeypatch.chdir(empty)
    assert len(init_cluster(Path(), ADDRESSES)) == 3
    assert sorted(path.name for path in Path().iterdir()) == ["1", "2", "3"]
    assert (empty.stat().st_ino, empty.stat().st_mode) == (before.st_ino, before.st_mode)
    with hold_directory(Path("1")):
        pass


def test_only_their_owner_can_read_data_directories(directories: list[Path]) -> None:
    assert {path.stat().st_mode & 0o777 for path in directories} == {0o700}


def test_init_respects_the_umask(tmp_path: Path) -> None:
    before = os.umask(0o027)
    try:
        init_cluster(tmp_path / "made", [Address("127.0.0.1", 1)])
    finally:
        os.umask(before)
    assert (tmp_path / "made").stat().st_mode & 0o777 == 0o750


def test_init_accepts_lost_and_found_and_names_what_an_interrupted_init_left(
    tmp_path: Path,
) -> None:
    (tmp_path / "lost+found").mkdir()
    left = tmp_path / f".{tmp_path.name}.init-0123"
    left.mkdir()
    with pytest.raises(DirectoryError, match=f"interrupted .* remove {left.name}"):
        init_cluster(tmp_path, [Address("127.0.0.1", 1)])
    left.rmdir()
    assert init_cluster(tmp_path, [Address("127.0.0.1", 1)]) == [tmp_path / "1"]


def test_a_directory_stays_usable_if_the_memory_mark_cannot_be_written(
    directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    with hold_directory(directories[0]) as held, monkeypatch.context() as patched:
        patched.setattr(directory, "sync_directory", full)
        with pytest.raises(OSError, match="no space"):
            held.mark_memory()
    with hold_directory(directories[0]) as held:
        held.mark_memory()


def test_init_that_fails_leaves_nothing_in_an_existing_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = Path.rename

    def fail_at_the_last(self: Path, target: Path) -> Path:
        if target.name == "3":
            raise OSError(28, "No space left on device")
        return rename(self, target)

    monkeypatch.setattr(Path, "rename", fail_at_the_last)
    with pytest.raises(DirectoryError, match="No space left"):
        init_cluster(tmp_path, ADDRESSES)
    assert not any(tmp_path.iterdir())


def test_init_says_what_is_wrong_with_a_name(tmp_path: Path) -> None:
    with pytest.raises(DirectoryError, match=r"cannot make .*too long"):
        init_cluster(tmp_path / ("x" * 300), ADDRESSES)


def test_a_directory_that_init_did_not_make_is_refused(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "nowhere"):
        with pytest.raises(DirectoryError, match="`paxoskv init` makes them"), hold_directory(path):
            pass


def test_whoever_serves_a_whole_cluster_learns_what_is_in_it(directories: list[Path]) -> None:
    with (
        pytest.raises(DirectoryError, match=f"; serve {directories[0]}, or another one"),
        hold_directory(directories[0].parent),
    ):
        pass


def test_what_cannot_be_read_is_not_taken_for_gone(directories: list[Path]) -> None:
    def make_unreadable(file: Path) -> None:  # root may read any file, but not a link to itself
        file.unlink()
        file.symlink_to(file)

    is_sqlite = default_engine() is Engine.SQLITE
    make_unreadable(directories[0] / STORE / (SQLITE_FILE if is_sqlite else "CURRENT"))
    with (
        pytest.raises(StoreError, match=r"cannot be used: .* symbolic links"),
        hold_directory(directories[0]) as directory,
    ):
        directory.disk().open()
    make_unreadable(directories[0] / IDENTITY_FILE)
    with (
        pytest.raises(DirectoryError, match=r"cannot read .* symbolic links"),
        hold_directory(directories[0]),
    ):
        pass


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("format = 1", "format = 3", r"has format 3, .* run the release that made it"),
        ("format = 1", "", "damaged"),
        ('cluster = "', 'cluster = "0', "damaged"),
        ('acceptor = "', 'acceptor = "00', "damaged"),
        ("[[members]]", "[[others]]", "damaged"),
        ("a.example:1", "nonsense", r"toml, line 18: 'nonsense' is no address; write HOST:PORT"),
        ("a.example:1", "a.example:1 ", r"toml, line 18: 'a.example:1 ' is no address"),
        ("format = 1", 'format = "1"', r"toml, line 8: .* write format = 1"),
        ("format = 1", "format = 1\nkeep = 64", r"toml, line 9: there is no setting keep"),
        ('a.example:1"', 'a.example:1"\nport = 2', r"toml, line 19: there is no setting port"),
        ("a.example:1", "b.example:2", "same address"),
        ("=", "", "damaged"),
    ],
)
def test_a_damaged_identity_is_refused(
    directories: list[Path], old: str, new: str, message: str
) -> None:
    file = directories[0] / IDENTITY_FILE
    text = file.read_text().replace("format = 2", "format = 1")  # whichever the engine
    assert old in text
    file.write_text(text.replace(old, new))
    with pytest.raises(DirectoryError, match=message), hold_directory(directories[0]):
        pass


@pytest.mark.heavy
def test_r10_a_truncated_identity_file_is_refused(directories: list[Path]) -> None:
    file = directories[0] / IDENTITY_FILE
    whole = file.read_bytes().rstrip()
    for cut in range(len(whole)):
        file.write_bytes(whole[:cut])
        with pytest.raises(DirectoryError), hold_directory(directories[0]):
            pass


def test_a_directory_is_held_once(directories: list[Path]) -> None:
    with hold_directory(directories[0]):
        with pytest.raises(DirectoryError, match="in use"), hold_directory(directories[0]):
            pass
        with hold_directory(directories[1]):
            pass
    with hold_directory(directories[0]):
        pass


def test_r10_an_acceptor_that_forgot_its_promises_never_comes_back(
    directories: list[Path],
) -> None:
    with hold_directory(directories[0]) as directory:
        directory.mark_memory()
    assert (directories[0] / MEMORY_MARK).read_text()
    with pytest.raises(DirectoryError, match="make a new cluster"), hold_directory(directories[0]):
        pass


def test_r1_a_copy_is_synced_with_the_path_to_it(
    directories: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = shutil.copytree(directories[0], tmp_path / "new" / "parents" / "copy")
    (tmp_path / "link").symlink_to(copy)
    synced = set[int]()
    monkeypatch.setattr(files, "_sync", lambda each, **_: synced.add(os.fstat(each).st_ino))
    with hold_directory(tmp_path / "link"):
        needed = *copy.rglob("*"), copy, *copy.parents[:3]
        assert [path for path in needed if path.stat().st_ino not in synced] == []


def test_r1_a_directory_that_cannot_be_synced_is_refused(
    directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def sync(descriptor: int, **_: bool) -> None:
        if os.fstat(descriptor).st_ino == table.stat().st_ino:
            raise OSError(errno.EIO, "Input/output error")

    (table,) = *directories[0].glob("store/*.sst"), *directories[0].glob("store/*.sqlite")
    monkeypatch.setattr(files, "_sync", sync)
    with (
        pytest.raises(StoreError, match=f"{table.name} cannot be synced: Input/output error"),
        hold_directory(directories[0]),
    ):
        pass


def test_stray_files_are_ignored(directories: list[Path]) -> None:
    for folder in directories[0], directories[0] / STORE:
        for name in [f"._{file.name}" for file in folder.iterdir()] + ["serve.log", "².log"]:
            (folder / name).write_text("stray")
        (folder / "lost+found").mkdir()
        (folder / "dangling").symlink_to("nowhere")
        (folder / "loop").symlink_to("loop")
        os.mkfifo(folder / "pipe")
    with hold_directory(directories[0]) as held, closing(held.disk()) as disk:
        keys, _ = disk.open()
        assert keys.statistics()[0] == 0


def test_a_directory_is_held_where_a_lock_needs_write_access(
    directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock_of_nfs(file: BinaryIO, operation: int) -> None:
        fcntl.lockf(file, operation)

    monkeypatch.setattr(fcntl, "flock", flock_of_nfs)
    with hold_directory(directories[0]):
        pass


def test_a_file_system_without_locks_is_refused(
    directories: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(file: BinaryIO, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    with (
        pytest.raises(DirectoryError, match=r"cannot lock .*toml: No locks available; use"),
        hold_directory(directories[0]),
    ):
        pass


def test_a_newcomer_keeps_its_values_private_on_a_volume_of_another_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def chmod(self: Path, mode: int) -> None:
        if self == tmp_path:
            raise PermissionError(errno.EPERM, "Operation not permitted")
        os.chmod(self, mode)  # noqa: PTH101

    monkeypatch.setattr(Path, "chmod", chmod)
    (first,) = new_cluster(ADDRESSES[:1])
    init_newcomer(tmp_path, ADDRESSES[1], first.cluster, first.first_epoch)
    assert (tmp_path / STORE).stat().st_mode & 0o077 == 0
    with hold_directory(tmp_path) as held:
        assert held.identity.cluster == first.cluster


@pytest.mark.parametrize("needs_journal", [False, True])
def test_r10_files_that_are_overwritten_in_place_get_a_later_second(
    directories: list[Path], needs_journal: bool
) -> None:
    path = directories[0]
    sqlite = [path / STORE / name for name in (SQLITE_FILE, SQLITE_LOG, SQLITE_FLUSHED)]
    journal = [path / name for name in NAMES]
    with hold_directory(path) as held:
        for file in sqlite + journal:
            file.touch()
        copied = {file: int(file.stat().st_mtime) for file in sqlite + journal}
        held.reveal_changes(needs_journal=needs_journal)
    later = [file for file, second in copied.items() if int(file.stat().st_mtime) > second]
    assert later == (sqlite + journal if needs_journal else sqlite)


def test_a_slip_in_editing_can_be_corrected(directories: list[Path]) -> None:
    file = directories[0] / IDENTITY_FILE
    text = file.read_text()
    file.write_bytes(text.replace("format =", "format\N{NO-BREAK SPACE}=").encode())
    advice = r"at line 8, .*; if you have edited it, correct that line"
    with pytest.raises(DirectoryError, match=advice), hold_directory(directories[0]):
        pass
    file.write_text(text)
    with hold_directory(directories[0]) as held:
        assert held.identity.address == ADDRESSES[0]
