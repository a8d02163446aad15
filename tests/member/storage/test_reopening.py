"""A store that repeats an old error is reopened, but only once its disk works again."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pytest
import trio

from paxoskv.limits import MIB
from paxoskv.member.acceptor._upkeep import STUCK_INTERVAL
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage import files
from paxoskv.member.storage.disk import Disk
from paxoskv.member.storage.files import takes_checkpoint
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from tests.member.acceptor.serving import IDENTITY, ME, SlowDisk
from tests.support.directories import use_small_journals


@contextmanager
def files_of_at_most(size: int) -> Iterator[None]:
    limits = _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


async def learn(host: Host, key: str, size: int) -> None:
    proposal = Proposal(ProposalId(ME, 1), bytes(size))
    await host.learn([Commit(Instance(key, 0), proposal.id, proposal)])


async def test_saving_resumes_after_a_failed_flush(tmp_path, engine, monkeypatch, caplog):
    use_small_journals(monkeypatch)
    monkeypatch.setattr(files, "WRITE_BUFFER_BYTES", MIB)
    Disk.create(tmp_path, IDENTITY)
    with SlowDisk().used(), closing(Disk(tmp_path, IDENTITY)) as disk:
        host = Host(IDENTITY, disk)
        disk.open = reopen = Mock(wraps=disk.open)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run_maintenance)
            for key in "abcd":
                await learn(host, key, 100_000)
            with files_of_at_most(200_000):
                host.request_checkpoint()
                await trio.sleep(5 * STUCK_INTERVAL)
                await learn(host, "meanwhile", 1)
                assert "cannot save" in caplog.text
                assert not reopen.called
            await trio.sleep(5 * STUCK_INTERVAL)
            with trio.fail_after(60):
                await host.mark_filled()  # it waits for checkpoints
            assert reopen.call_count == 1
            assert host.known("a") == host.known("meanwhile") == 0
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("failing", ["_sync", "sync_directory"])
def test_a_disk_that_takes_data_but_fails_a_sync_takes_no_checkpoint(
    tmp_path, monkeypatch, failing
):
    def fail(_):
        raise OSError("Input/output error")

    for name in "_sync", "sync_directory":
        monkeypatch.setattr(f"paxoskv.member.storage.files.{name}", lambda _: None)
    assert takes_checkpoint(tmp_path)
    monkeypatch.setattr(f"paxoskv.member.storage.files.{failing}", fail)
    assert not takes_checkpoint(tmp_path)
