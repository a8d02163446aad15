"""A store that a test damages and scrubs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import pytest
import trio

from paxoskv._base.tasks import unwrapped
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.scrubbing import scrub
from paxoskv.member.storage.disk import STORE, Disk
from paxoskv.member.storage.engines import open_store
from paxoskv.member.storage.scrub_record import ScrubRecord
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from tests.member.acceptor.serving import IDENTITY, ME, SlowDisk
from tests.support.directories import use_small_journals

GOOD, BAD = b"a needle", b"a noodle"


def overwrite(directory: Path, old: bytes, new: bytes) -> None:
    for file in (directory / STORE).iterdir():
        if old in (data := file.read_bytes()):
            file.write_bytes(data.replace(old, new))


@contextmanager
def started(directory: Path) -> Iterator[Host]:
    with SlowDisk().used(), closing(Disk(directory, IDENTITY)) as disk:
        yield Host(IDENTITY, disk, scrub_record=ScrubRecord(directory))


async def scrub_for(host: Host, seconds: float) -> None:
    with trio.move_on_after(seconds), unwrapped():
        await scrub(host, None, Random(1))


@pytest.fixture
async def directory(tmp_path, engine, monkeypatch) -> Path:
    """A data directory whose pass takes several steps, with ``GOOD`` in its last key."""
    use_small_journals(monkeypatch)
    Disk.create(tmp_path, IDENTITY)
    with started(tmp_path) as host:
        for number in range(14):
            value = bytes(50_000) + (GOOD if number == 13 else b"") + bytes(2000)
            proposal = Proposal(ProposalId(ME, number + 1), value)
            await host.learn([Commit(Instance(f"key {number:02}", 0), proposal.id, proposal)])
        host.stop()
    # In a file of its own, the last key would share its block with rows that a start reads.
    with closing(open_store(tmp_path / STORE)) as rows:
        assert rows.compact(b"") is None
    return tmp_path
