"""The journal: random histories on a simulated disk, and its files on a real one.

Each rule is also broken on purpose, and then some history must go wrong.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from paxoskv.errors import DirectoryError, StoreDamaged, StoreError
from paxoskv.limits import JOURNAL_FILE_BYTES
from paxoskv.member.storage import journal as module
from paxoskv.member.storage.files import File
from paxoskv.member.storage.journal import NAMES, Journal
from tests.support.breaks import find_error, replacement

from . import disks
from .disks import PAGE, Disk

LARGEST = 2 * PAGE + 100
FILE_BYTES = 16 * PAGE
SEED = b"a secret"
LAST = b"the last record before a turn"

HISTORIES = 120
"""Each break is found by fewer than half of them."""


@pytest.fixture(autouse=True)
def _small_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_RECORD_BYTES", LARGEST)


# --- Random histories -------------------------------------------------------------------


class Crash(Exception):  # noqa: N818 - no error
    """The process ends here."""


class History:
    """What one acceptor writes, saves and reads again, through crashes and failures.

    Args:
        seed: decides all that happens.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.disk = Disk(rng, FILE_BYTES, self.interrupt)
        self.bodies: dict[int, bytes] = {}  # of all records that were ever begun
        self.acknowledged = 0  # the number of the last record that somebody may have heard of
        self.trusted = True  # no sync has failed

    def interrupt(self, access: str) -> None:
        chance = self.rng.random()
        if chance < 0.03:
            raise Crash
        if chance < 0.035:
            self.trusted = False
            raise OSError(errno.EIO, "Input/output error")

    def run(self) -> None:
        for life in range(8):
            damage = self.rng.choice(("none", "unreadable", "changed")) if life > 3 else "none"
            if damage != "none":
                self.disk.damage(readable=damage == "changed")
            try:
                self.live(self.acknowledged - (damage == "changed"))
            except StoreDamaged:
                assert damage != "none", "an undamaged journal is refused"
                return
            except StoreError:
                pass
            except Crash:
                self.disk.crash(power=self.rng.random() < 0.7)
            if damage != "none":
                return

    def live(self, least: int) -> None:
        """Go through one life of the acceptor.

        Args:
            least: the number of the last record that must still be there. If damage destroys the
                very last one, it cannot be told from one that was never written.
        """
        rows, journal = self.disk.open_rows(), self.disk.open_journal(SEED)
        (last,) = rows.get([LAST])
        first = int(last or 0) + 1
        bodies = [*journal.replay(first - 1)]
        assert journal.number == first - 1 + len(bodies)
        assert journal.number >= least, "a record is lost"
        written = [self.bodies[number] for number in range(first, journal.number + 1)]
        assert bodies == written, "a record has changed"
        if self.trusted:
            self.acknowledged = journal.number  # what was replayed is on disk
        if self.rng.random() < 0.2:
            raise Crash
        rows.write([(LAST, b"%d" % journal.number)])
        rows.flush()
        journal.rotate()
        self.acknowledged = journal.number
        self.write(journal, rows)

    def write(self, journal: Journal, rows: disks.Rows) -> None:
        """Write records, and save now and then, until something fails."""
        saved, last = True, 0
        while True:
            if not saved and (journal.full or self.rng.random() < 0.1):
                rows.write([(LAST, b"%d" % last)])
                rows.flush()
                saved = True
            if not journal.full:
                body = self.rng.randbytes(self.rng.choice((0, 1, 100, PAGE, LARGEST)))
                journal.add(body)
                self.bodies[journal.number] = body
            if journal.full and saved:  # the last record may still be on its way
                journal.rotate()
                saved, last = False, journal.number
            if journal.number > self.acknowledged:
                try:
                    journal.sync()
                except StoreError:
                    with pytest.raises(StoreError):
                        journal.sync()
                    raise
                self.acknowledged = journal.number


def test_r1_the_journal_keeps_all_that_was_acknowledged() -> None:
    for seed in range(HISTORIES):
        History(seed).run()


def _turn_to_the_same_file(self: Journal) -> None:
    turn(self)
    self._file, self._other = self._other, self._file


def _newer_or_unreadable(self: Journal, file: File, start: int) -> tuple[int, bytes] | None:
    with suppress(StoreDamaged):
        return newer(self, file, start)
    return None


turn, newer = Journal.rotate, Journal._newer

BREAKS = {
    "records are not synced": replacement(disks.File, "sync", lambda self: None),
    "records share a page": replacement(module, "BLOCK", disks.SECTOR),
    "checksums do not matter": replacement(Journal, "_checksum", lambda *_: 0),
    "the journal ends at the first gap": replacement(Journal, "_check_end", lambda self: None),
    "what cannot be read is the end": replacement(Journal, "_newer", _newer_or_unreadable),
    "what is replayed may be in memory only": replacement(module, "_sync", lambda file: None),
    "a failed journal goes on": replacement(Journal, "_check", lambda self: None),
    "the file that is still needed is written over": replacement(
        Journal, "rotate", _turn_to_the_same_file
    ),
    "a file is filled to its end": replacement(
        Journal, "full", property(lambda self: self._end >= self._file.size)
    ),
}

VIOLATIONS = dict.fromkeys(BREAKS, "a record is lost") | {
    "checksums do not matter": "a record has changed",
    "a failed journal goes on": "DID NOT RAISE",
    "the file that is still needed is written over": "an undamaged journal is refused",
    "a file is filled to its end": "outside of the file",
}


@pytest.mark.search
@pytest.mark.parametrize("name", BREAKS)
def test_a_broken_journal_is_noticed(name: str) -> None:
    errors = AssertionError, pytest.fail.Exception
    find_error(BREAKS[name], lambda seed: History(seed).run(), HISTORIES, errors, VIOLATIONS[name])


# --- What a history does not tell --------------------------------------------------------


def write(journal: Journal, body: bytes) -> None:
    journal.add(body)
    journal.sync()


def _begin(disk: Disk, seed: bytes = SEED, after: int = 0) -> Journal:
    journal = disk.open_journal(seed)
    assert [*journal.replay(after)] == []
    journal.rotate()
    return journal


def test_files_turn_at_different_fill_levels() -> None:
    levels = []
    for seed in range(30):
        journal = _begin(Disk(Random(seed), 256 * PAGE))
        while not journal.full:
            write(journal, b"")
        levels.append(journal.number / 256)
    assert 0.59 < min(levels) < 0.65
    assert 0.95 < max(levels) < 1.0
    assert len(set(levels)) > 20


@pytest.mark.parametrize("seed", [SEED, b"another secret"])
def test_a_value_cannot_pass_for_a_record(seed: bytes) -> None:
    """A value has copies of whole records. They lie at the starts of pages, as records do."""
    other = Disk(Random(0), FILE_BYTES)
    journal = _begin(other, seed, after=1000)
    for _ in range(3):
        write(journal, b"not true")
    copies = journal._file.read(0, 3 * PAGE)

    disk = Disk(Random(1), FILE_BYTES)
    journal = _begin(disk)
    write(journal, copies[module._HEAD.size :][:LARGEST])
    for _ in range(2):
        journal.rotate()
    write(journal, b"true")  # over the start of the first record
    again = disk.open_journal(SEED)
    if seed == SEED:  # who knows the seed can do it
        with pytest.raises(StoreDamaged):
            list(again.replay(1))
    else:
        assert [*again.replay(1)] == [b"true"]


# --- Real files ---------------------------------------------------------------------------


def test_records_are_found_again(tmp_path: Path) -> None:
    Journal.create(tmp_path)
    bodies = [b"one", b"", os.urandom(LARGEST)]
    journal = Journal.open(tmp_path, SEED)
    assert [*journal.replay(0)] == []
    journal.rotate()
    for body in bodies:
        write(journal, body)
    journal.close()

    journal = Journal.open(tmp_path, SEED)
    assert [*journal.replay(0)] == bodies
    assert journal.number == 3
    journal.rotate()
    write(journal, b"four")
    journal.close()
    journal.close()

    journal = Journal.open(tmp_path, SEED)
    assert [*journal.replay(3)] == [b"four"]
    journal.close()


def test_the_files_are_made_whole_or_not_at_all(tmp_path: Path) -> None:
    first, second = (tmp_path / name for name in NAMES)
    File.create(first, JOURNAL_FILE_BYTES).close()
    second.with_name(second.name + ".new").write_bytes(b"what a process left that was killed")

    Journal.create(tmp_path)
    assert first.read_bytes() == second.read_bytes() == bytes(JOURNAL_FILE_BYTES)
    assert stat.S_IMODE(second.stat().st_mode) == 0o600
    assert {path.name for path in tmp_path.iterdir()} == {*NAMES}


@pytest.mark.parametrize("name", NAMES)
def test_a_file_that_was_used_is_never_made_anew(tmp_path: Path, name: str) -> None:
    Journal.create(tmp_path)
    with (tmp_path / name).open("r+b") as file:
        file.write(b"something")
    with pytest.raises(StoreDamaged, match=f"{name} has records"):
        Journal.create(tmp_path)
    assert (tmp_path / name).read_bytes().startswith(b"something")


def test_errors_name_the_file_and_the_reason(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="nowhere/journal-1 cannot be made: No such file"):
        Journal.create(tmp_path / "nowhere")
    Journal.create(tmp_path)
    path = tmp_path / NAMES[1]
    os.truncate(path, 100)
    with pytest.raises(StoreDamaged, match="journal-2 has 100 bytes instead of"):
        Journal.open(tmp_path, SEED)
    path.unlink()
    with pytest.raises(DirectoryError, match=r"journal-2 is gone.*leave it stopped"):
        Journal.open(tmp_path, SEED)
    path.mkdir()
    with pytest.raises(StoreError, match="journal-2 cannot be opened: Is a directory"):
        Journal.open(tmp_path, SEED)


def test_a_full_disk_is_named() -> None:
    def interrupt(access: str) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    disk = Disk(Random(0), FILE_BYTES)
    journal = _begin(disk)
    disk.interrupt = interrupt
    with pytest.raises(StoreError, match="journal-2 cannot be written: No space left on device"):
        write(journal, b"")


def test_a_file_that_became_shorter_cannot_be_read(tmp_path: Path) -> None:
    file = File.create(tmp_path / "file", 3 * PAGE)
    file.write(b"abc", PAGE)
    os.truncate(file.path, PAGE + 3)
    assert file.read(PAGE, 3) == b"abc"
    with pytest.raises(OSError, match="shorter"):
        file.read(PAGE, 4)
    file.close()
