"""What an acceptor has on disk, as a whole: damage is named, with what to do about it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from paxoskv._base.identity import Address
from paxoskv.errors import PaxosKVError
from paxoskv.limits import MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage import journal
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.disk import STORE
from paxoskv.member.storage.engines import Engine
from paxoskv.member.storage.identity_file import IDENTITY_FILE
from paxoskv.member.storage.rows import SQLITE_FILE, SQLITE_FLUSHED
from paxoskv.paxos.requests import ACCEPT
from paxoskv.wire.frames import requests_payload
from tests.support.directories import use_small_journals

KEYS = [f"key {number}" for number in range(100)]


@pytest.fixture(scope="module", autouse=True)
def _small_journal() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        use_small_journals(patch)
        yield


async def use(directory: Path) -> None:
    """Start an acceptor, read all keys, and write each in a record of its own."""
    with hold_directory(directory) as held, closing(held.disk()) as disk:
        host = Host(held.identity, disk)
        for number, key in enumerate(KEYS):
            ver = host.known(key) + 1
            accept = ACCEPT, key, ver, 0, None, number + 1, b"v" * 100, False
            host.answer(b"m" * 16, requests_payload(number, [accept]))
            await host.durable()


@pytest.fixture
async def directory(tmp_path: Path, engine: Engine) -> Path:
    """The data directory of an acceptor that was used, and then ended."""
    (directory,) = init_cluster(tmp_path / "cluster", [Address("127.0.0.1", 1)])
    await use(directory)
    await use(directory)
    return directory


def changed(file: Path, at: int) -> None:
    data = bytearray(file.read_bytes())
    data[at] ^= 1
    file.write_bytes(data)


def misspelled(file: Path) -> None:
    file.write_bytes(file.read_bytes().replace(b"key 50", b"key 5O"))


def changed_records(directory: Path) -> None:
    for name in journal.NAMES:
        changed(directory / name, 60)


def wiped(directory: Path, start: int) -> None:
    """Fill the file that has the newest records with zeros, from a place on."""
    file = max((directory / name for name in journal.NAMES), key=Path.read_bytes)
    os.truncate(file, start)
    os.truncate(file, MIB)


def tables(directory: Path) -> list[Path]:
    return [*(directory / STORE).glob("*.sst")]


GONE = "leave it stopped: the others go on without it"
DAMAGED = "its disk cannot be trusted .see docs/storage.md#damage-or-a-torn-end"
HARM: dict[str, tuple[Callable[[Path], object], str, str]] = {
    "a record changed": (changed_records, r"journal-\d has record 102, but record 101", DAMAGED),
    "a wiped file": (lambda path: wiped(path, 0), "journal-1 .* ends with record 100,", DAMAGED),
    "two records less": (
        lambda path: wiped(path, 98 * journal.BLOCK),
        "journal-1 is damaged: the journal ends with record 198, but record 199",
        DAMAGED,
    ),
    "no journal": (lambda path: (path / "journal-1").unlink(), "journal-1 is gone", GONE),
    "a short journal": (lambda path: os.truncate(path / "journal-2", 4096), "journal-2", DAMAGED),
    "no store": (lambda path: shutil.rmtree(path / STORE), "no store", GONE),
    "half an identity": (
        lambda path: os.truncate(path / IDENTITY_FILE, 700),
        "acceptor.toml is damaged",
        "copy it again from where `paxoskv init` made it",
    ),
}
HARM_TO_ENGINE: dict[Engine, dict[str, tuple[Callable[[Path], object], str, str]]] = {
    Engine.ROCKSDB: {
        "changed rows": (lambda path: changed(max(tables(path)), 300), r"\d+\.sst", DAMAGED),
        "a file less": (lambda path: max(tables(path)).unlink(), r"\d+\.sst", DAMAGED),
        "no main file": (lambda path: (path / STORE / "CURRENT").unlink(), "no store", GONE),
    },
    Engine.SQLITE: {
        "changed rows": (lambda path: misspelled(path / STORE / SQLITE_FILE), SQLITE_FILE, DAMAGED),
        "a file less": (lambda path: (path / STORE / SQLITE_FLUSHED).unlink(), "is gone", DAMAGED),
        "no main file": (lambda path: (path / STORE / SQLITE_FILE).unlink(), "no store", GONE),
    },
}


async def test_an_acceptor_goes_on_after_its_last_use(directory: Path) -> None:
    await use(directory)


@pytest.mark.heavy
async def test_a_torn_end_is_no_damage(directory: Path) -> None:
    wiped(directory, 99 * journal.BLOCK + 20)
    await use(directory)


@pytest.mark.parametrize("engine", [Engine.ROCKSDB], indirect=True)
async def test_the_logs_of_rocksdb_are_not_needed(directory: Path) -> None:
    (empty,) = (directory / STORE).glob("*.log")
    for log in empty, *(directory / STORE).glob("LOG*"):
        log.unlink()
    await use(directory)


@pytest.mark.heavy
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("uses", [0, 1])
async def test_r10_an_old_copy_of_the_store_is_refused(tmp_path: Path, uses: int) -> None:
    (directory,) = init_cluster(tmp_path / "cluster", [Address("127.0.0.1", 1)])
    for number in range(4):
        if number == uses:
            copy = shutil.copytree(directory / STORE, tmp_path / "copy")
        await use(directory)
    shutil.rmtree(directory / STORE)
    copy.rename(directory / STORE)
    for _ in range(2):
        with pytest.raises(PaxosKVError, match=rf"journal-\d has record.*{DAMAGED}"):
            await use(directory)


@pytest.mark.parametrize("harm", [*HARM, *HARM_TO_ENGINE[Engine.SQLITE]])
async def test_harm_is_named_with_what_to_do(harm: str, directory: Path, engine: Engine) -> None:
    do, what, advice = (HARM | HARM_TO_ENGINE[engine])[harm]
    do(directory)
    with pytest.raises(PaxosKVError, match=f"{what}.*{advice}"):
        await use(directory)
