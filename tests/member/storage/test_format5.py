"""The upgrade from format 5, with directories that release 0.2.0 wrote."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import cbor2
import pytest

from paxoskv import open_kv
from paxoskv.errors import DirectoryError
from paxoskv.member.storage import journal
from paxoskv.member.storage._rocks import Database
from paxoskv.member.storage.disk import Disk

from .format5 import SMALL_JOURNAL, remembered, unpack
from .old_directories import crash_states, identity_of, put_back, served


@pytest.fixture
def expected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for name, size in SMALL_JOURNAL.items():
        monkeypatch.setattr(journal, name, size)
    return unpack(tmp_path)


def rows_of(directory: Path) -> dict[bytes, bytes]:
    with closing(Database.open(directory / "store")) as database:
        return dict(database.rows(b""))


def format_in(rows: dict[bytes, bytes]) -> int:
    version, *_ = cbor2.loads(rows[b"identity"])
    return int(version)


@pytest.mark.parametrize("number", "123")
def test_an_acceptor_remembers_all_that_it_did(
    tmp_path: Path, expected: Any, number: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    directory = tmp_path / number
    for _ in range(2):
        assert remembered(directory) == expected["acceptors"][number]
    assert caplog.messages == [
        f"upgraded {directory}: releases before 0.16.0 refuse it from now on"
    ]


async def test_clients_read_all_that_was_written(tmp_path: Path, expected: Any) -> None:
    directories = [tmp_path / number for number in "123"]
    async with served(directories) as addresses, open_kv(addresses, timeout=60) as kv:
        assert {entry.key: entry.val async for entry in kv.scan("")} == expected["live"]
        for key, ver in expected["deleted"].items():
            entry = await kv.latest(key)
            assert entry is not None
            assert (entry.ver, entry.deleted) == (ver, True)


@pytest.mark.slow
def test_killed_at_any_point_it_is_whole_and_marked_before_any_other_change(
    tmp_path: Path, expected: Any
) -> None:
    directory = tmp_path / "2"
    before = rows_of(directory)
    with crash_states(directory) as left:
        remembered(directory)
    formats = set()
    for files in left:
        rows = rows_of(put_back(files, directory))
        formats.add(format_in(rows))
        assert format_in(rows) == 8 or rows == before
        assert remembered(put_back(files, directory)) == expected["acceptors"]["2"]
    assert formats == {5, 8}


@pytest.mark.usefixtures("expected")
def test_the_store_of_another_acceptor_is_refused_and_left_alone(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "1", identity_of(tmp_path / "2"))
    with closing(disk), pytest.raises(DirectoryError, match="another acceptor"):
        disk.open()
    assert format_in(rows_of(tmp_path / "1")) == 5
