"""An acceptor on a disk whose syncs the test controls."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from paxoskv.member.storage import journal
from tests.member.storage.disks import PAGE

from .serving import Serving, SlowDisk, serving


@pytest.fixture
def small_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fit the records to the files of a ``SlowDisk``, and rotate at predictable points."""
    monkeypatch.setattr(journal, "MAX_RECORD_BYTES", 15 * PAGE)
    monkeypatch.setattr(journal, "MIN_JOURNAL_FILL", 1.0)


@pytest.fixture
def disk(small_journal: None) -> Iterator[SlowDisk]:
    disk = SlowDisk()
    with disk.used():
        yield disk


@pytest.fixture
async def acceptor(disk: SlowDisk) -> AsyncIterator[Serving]:
    async with serving(disk) as acceptor:
        yield acceptor
        disk.go_on()
