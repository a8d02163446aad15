"""Damage and the position of scrubbing are remembered across restarts, on both engines."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from bench.harness.cluster import acceptor_processes
from paxoskv import open_kv
from paxoskv.errors import StoreDamaged
from paxoskv.member.jobs.scrubbing import SCRUB_INTERVAL, SCRUB_PAGE_INTERVAL
from paxoskv.member.monitoring import Health
from paxoskv.member.storage.scrub_record import DAMAGED, SCRUBBED, ScrubRecord
from paxoskv.status import cluster_status
from tests.member.monitoring.scraping import endpoint, get, until

from .scrubbed import BAD, GOOD, directory, overwrite, scrub_for, started

__all__ = ["directory"]


async def test_damage_is_remembered_until_a_whole_pass_succeeds(directory, caplog):
    overwrite(directory, GOOD, BAD)
    with started(directory) as host, pytest.raises(StoreDamaged):
        await scrub_for(host, 60)

    with started(directory) as host:
        assert "is damaged; check the disk, and replace" in Health(host, None).problem()
        await scrub_for(host, 2.5 * SCRUB_INTERVAL)
        assert caplog.text.count("goes on with its intact keys") == 3
        assert not host.is_refusing
        assert host.known("key 00") == 0
        assert (host.scrub_record.is_damaged, host.scrub_record.completed) == (True, 0)

    overwrite(directory, BAD, GOOD)
    with started(directory) as host:
        await scrub_for(host, SCRUB_PAGE_INTERVAL / 4)
        assert host.scrub_record.is_damaged, "one step is no pass"
        await scrub_for(host, 60)
        assert "damaged" not in Health(host, None).problem()
    assert not ScrubRecord(directory).is_damaged


async def test_a_pass_ends_although_the_member_restarts_after_each_step(directory):
    positions = []
    while not ScrubRecord(directory).completed:
        with started(directory) as host:
            assert host.scrub_record.position not in positions
            positions.append(host.scrub_record.position)
            await scrub_for(host, SCRUB_PAGE_INTERVAL / 4)
    assert len(positions) > 2


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_torn_record_loses_only_the_position(tmp_path, is_damaged):
    record = ScrubRecord(tmp_path)
    if is_damaged:
        record.note_damage()
    record.advance(b"row" * 500)
    record.save()
    assert ScrubRecord(tmp_path).position == (b"" if is_damaged else b"row" * 85)
    whole = record.file.read_bytes()
    for torn in b"", whole[:20], whole[:-1], bytes(len(whole)), whole.replace(b"row", b"sow", 1):
        record.file.write_bytes(torn)
        found = ScrubRecord(tmp_path)
        assert (found.is_damaged, found.position, found.completed) == (is_damaged, b"", 0)


def test_a_full_disk_keeps_the_damage_and_no_position_beyond_it(tmp_path, monkeypatch, caplog):
    record = ScrubRecord(tmp_path)
    record.advance(b"beyond")
    record.save()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        record.note_damage()
    found = ScrubRecord(tmp_path)
    assert (found.is_damaged, found.position, caplog.text) == (True, b"", "")


def test_a_read_only_disk_does_not_hide_the_error(tmp_path, monkeypatch, caplog):
    record = ScrubRecord(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", Mock(side_effect=OSError(errno.EROFS, "Read-only")))
        with pytest.raises(ExceptionGroup), record.noting_damage():
            raise ExceptionGroup("", [ValueError(), StoreDamaged("planted")])
    assert caplog.messages == ["a restart will forget the damage: Read-only"]
    record.save()
    assert ScrubRecord(tmp_path).is_damaged


def test_the_record_does_not_come_back_in_an_emptied_directory(tmp_path):
    record = ScrubRecord(tmp_path)
    (tmp_path / SCRUBBED).unlink()
    with pytest.raises(FileNotFoundError):
        record.save()
    record.note_damage()
    assert not [*tmp_path.iterdir()]


@pytest.mark.processes
async def test_a_damaged_member_says_so_everywhere_and_serves_its_intact_keys(engine):
    async with acceptor_processes(1, "--metrics", "127.0.0.1:0") as members:
        (member,) = members
        await until(
            endpoint(member),
            "/metrics",
            lambda page: page.samples["scrub_completed_timestamp_seconds"],
        )
        async with open_kv([member.address]) as kv:
            for key, middle in ("a", b""), ("m", GOOD), ("z", b""):
                for ver in range(3):
                    await kv.set(key, ver, bytes(9000) + (middle if ver == 1 else b"") + bytes(500))
        await member.end()
        overwrite(member.directory, GOOD, BAD)
        member = members[0] = await member.start_again()
        with trio.fail_after(30):
            assert await member.process.wait() == 6

        member = members[0] = await member.start_again()
        async with open_kv([member.address]) as kv:
            assert (await kv.get("z")).ver == 2
        (status,) = (await cluster_status([member.address], 10)).acceptors
        page = await get(endpoint(member), "/readyz")
        assert (status.is_ready, page.status) == (False, 503)
        assert page.text.strip() == f"not ready: {status.why_unready}"
        assert "replace the member" in page.text
        samples = (await get(endpoint(member), "/metrics")).samples
        assert samples["store_damaged"] == 1
        assert samples["scrub_completed_timestamp_seconds"]


@pytest.mark.slow
async def test_two_members_with_different_bad_blocks_are_a_quorum_for_the_intact_keys(engine):
    values = {key: bytes(9000) + key.encode() + GOOD + bytes(9000) for key in "amz"}
    async with acceptor_processes(3) as members:
        addresses = [member.address for member in members]
        await members[2].end()
        async with open_kv(addresses, timeout=20) as kv:
            for key, value in values.items():
                for ver in range(3):
                    await kv.set(key, ver, value if ver == 1 else bytes(9000))
        for number, key in enumerate((b"a", b"m")):
            await members[number].end()
            overwrite(members[number].directory, key + GOOD, key + BAD)
            members[number] = await members[number].start_again()
            with trio.fail_after(30):
                assert await members[number].process.wait() == 6
            members[number] = await members[number].start_again()
        async with open_kv(addresses, timeout=20) as kv:
            assert (await kv.put("z", "new")).ver == 3
        *damaged, _ = (await cluster_status(addresses, 10)).acceptors
        assert ["is damaged" in each.why_unready for each in damaged] == [True, True]


@pytest.mark.processes
async def test_damage_that_prevents_a_start_is_remembered():
    async with acceptor_processes(1) as (member,):
        await member.end()
        (member.directory / "journal-1").write_text("cut")
        with pytest.raises(RuntimeError, match="cannot be trusted"):
            await member.start_again()
        assert (member.directory / DAMAGED).exists()


def test_the_mark_of_damage_is_synced_after_its_rename(tmp_path, monkeypatch):
    record, synced = ScrubRecord(tmp_path), []
    monkeypatch.setattr(
        "paxoskv.member.storage.scrub_record.sync_directory",
        lambda path: synced.append([each.name for each in path.iterdir()]),
    )
    record.note_damage()
    assert synced == [["damaged"]]
