"""`paxoskv backup` and `paxoskv restore`, with real processes and disks."""

from __future__ import annotations

import re
import signal
import subprocess
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest
import trio

from bench.harness.cluster import PAXOSKV, free_addresses, start_acceptor
from paxoskv import Compacted, DirectoryError, Entry, PurgeRefused, open_kv, open_local_cluster
from paxoskv.limits import MAX_VALUE_BYTES
from paxoskv.member.backup import file as file_format
from paxoskv.member.storage.directory import hold_directory
from tests.member.founding.backups import backup_of
from tests.tools.cli.shell import command

from .files import make, read

ADDRESSES = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"


async def run(*args, cluster=None):
    done = await trio.to_thread.run_sync(partial(command, *map(str, args), cluster=cluster))
    assert done.code == 0
    return done


@asynccontextmanager
async def serving(directory):
    acceptor = await start_acceptor(directory)
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            await acceptor.kill()


async def token(addresses, name):
    async with open_kv(addresses, timeout=60) as kv, kv.lock(name, ttl=60) as held:
        return held.token


@pytest.mark.processes
async def test_purged_keys_begin_at_0_again_and_their_tokens_still_rise(tmp_path):
    addresses = [str(each) for each in free_addresses(1)]
    async with open_local_cluster() as old, open_kv(old.addresses, timeout=60) as kv:
        await kv.delete("j/gone", 1000)
        assert await kv.purge("j/", enable=True) == 1
        live, before = await kv.create("j/live", 0), await token(old.addresses, "j/lock")
        assert min(live.ver, before) > 1000
        assert await kv.purge("j/") == 1
        await run("backup", tmp_path / "file", "--timeout", 60, cluster=old.addresses)

    await run("restore", tmp_path / "file", tmp_path / "new", *addresses)
    async with serving(tmp_path / "new/1"), open_kv(addresses, timeout=60) as kv:
        assert await kv.get("j/live") == live
        assert await kv.set("j/gone", 0, "back") == Entry("j/gone", 0, "back")
        assert await kv.latest("j/lock") is None
        assert await token(addresses, "j/lock") > before
        with pytest.raises(PurgeRefused):
            await kv.purge("j/")


@pytest.mark.processes
async def test_everything_comes_back_and_tokens_never_go_back(tmp_path):
    file, large = tmp_path / "file", bytes(MAX_VALUE_BYTES)
    first, joined, second = ([str(each)] for each in free_addresses(3))
    async with open_local_cluster() as old, open_kv(old.addresses, timeout=60) as kv:
        for value in range(3):
            await kv.put("foo", value)
        await kv.put("large", large)
        await kv.put("gone", 0)
        await kv.delete("gone")
        await kv.put("lasting", 0, ttl=3600)
        old.stop(0)
        async with kv.lock("held", ttl=3600):
            done = await run("backup", file, "--timeout", 60, cluster=old.addresses)
        assert b"5 entries. It is a consistent snapshot" in done.output
        tokens = [await token(old.addresses, "not in the backup") for _ in range(3)]

    done = await run("restore", file, tmp_path / "new", *first)
    assert done.output.decode() == f"{tmp_path}/new/1  for the acceptor at {first[0]}\n"
    async with serving(tmp_path / "new/1"), open_kv(first, timeout=60) as kv:
        assert await kv.history("foo") == [Entry("foo", 2, 2)]
        with pytest.raises(Compacted):
            await kv.set("foo", 1, "again")
        assert await kv.get("large") == Entry("large", 0, large)
        assert await kv.put("gone", "back") == Entry("gone", 2, "back")
        assert [(await kv.get(key)).ttl for key in ("lasting", "held")] == [3600, 3600]
        await run("backup", file, "--force", "--timeout", 60, cluster=first)
        tokens.append(await token(first, "not in the backup"))
        await run("join", tmp_path / "joined", *joined, "--timeout", 60, cluster=first)
        async with serving(tmp_path / "joined"):
            await kv.change_members(add=joined, remove=first)
            tokens.append(await token(joined, "not in the backup"))

    await run("restore", file, tmp_path / "newer", *second)
    async with serving(tmp_path / "newer/1"):
        tokens.append(await token(second, "not in the backup"))
    assert tokens == sorted({*tokens})


def test_every_member_has_the_highest_versions_and_knows_what_expires(tmp_path, monkeypatch):
    monkeypatch.setattr("paxoskv.member.backup.restore.CHECKPOINT_BYTES", 1)
    monkeypatch.setattr(file_format, "_FULL_BLOCK", 100)
    expiring = b"\xff" + bytes(24) + b"\x01"
    items = [("a", 0, b"\x00"), ("b", 4, expiring), ("c", 9, None), ("a", 5, b"\x05")]
    items += [("b", 4, expiring), ("c", 8, b"\x08"), ("d", 0, b"\x00")]
    (tmp_path / "file").write_bytes(make(items))
    assert command("restore", f"{tmp_path}/file", f"{tmp_path}/new", *ADDRESSES[:2]).code == 0
    for number in "12":
        with hold_directory(tmp_path / "new" / number) as held, closing(held.disk()) as disk:
            keys, _ = disk.open()
            found = {
                name: (key.floor, key.latest_chosen().proposal.value)
                for name, key in keys.after("", "")
            }
            assert found == read(make(items)).latest
            assert keys.expiry.may_expire("", 9) == ["b"]


def test_a_token_base_cannot_be_edited_away(tmp_path):
    (tmp_path / "file").write_bytes(make([]))
    assert command("restore", f"{tmp_path}/file", f"{tmp_path}/new", ADDRESSES[0]).code == 0
    settings = tmp_path / "new/1/acceptor.toml"
    settings.write_text(re.sub("token_base = .*", "", settings.read_text()))
    with (
        hold_directory(settings.parent) as held,
        closing(held.disk()) as disk,
        pytest.raises(DirectoryError, match="must have the line token_base = 1"),
    ):
        disk.open()


def test_a_restore_that_fails_makes_nothing(tmp_path):
    good = make([("foo", 0, b"\x00")])
    file, new = tmp_path / "file", tmp_path / "new"
    for data, args, code, said in [
        (good[:-1], [new, *ADDRESSES], 6, "is truncated"),
        (make([], file_format.now() + 10**10), [new, *ADDRESSES], 6, "correct the clock"),
        (good, [tmp_path, *ADDRESSES], 6, "exists already"),
        (good, [new, *ADDRESSES, *ADDRESSES], 2, "same address"),
        (good, ADDRESSES, 2, "is an address"),
    ]:
        file.write_bytes(data)
        done = command("restore", str(file), *map(str, args))
        assert (done.code, said in done.error, done.output) == (code, True, b"")
        assert [*tmp_path.iterdir()] == [file]


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_restore_that_is_interrupted_makes_nothing(tmp_path, number):
    args = [*PAXOSKV, "restore", "/dev/stdin", str(tmp_path / "new"), ADDRESSES[0]]
    with subprocess.Popen(args, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdin.write(make([])[:-1])
        process.stdin.flush()
        assert process.stderr.readline() == b"restoring\n"
        process.send_signal(number)
        process.communicate()
    assert (process.returncode, [*tmp_path.iterdir()]) == (-number, [])


def test_a_backup_needs_a_source_and_a_place(tmp_path):
    (nobody,) = free_addresses(1)
    for args, code, said in [
        ([f"{tmp_path}/file"], 2, "give --cluster"),
        ([f"{tmp_path}/file", "--cluster", ADDRESSES[0], "--from", "old"], 2, "not both"),
        ([f"{tmp_path}/file", f"--cluster={nobody}", "--timeout=0.01"], 4, "no backup was made"),
        ([str(tmp_path), "--from", "old"], 6, "not a regular file"),
        ([f"{tmp_path}/missing/file", "--from", "old"], 6, "cannot write"),
        ([f"{tmp_path}/new/", "--from", "old"], 2, "new/ names a directory; give a file"),
        ([f"{tmp_path}/new/.", "--from", "old"], 2, "names a directory"),
        (["-", "--from", "old"], 2, "cannot go to standard output"),
    ]:
        done = command("backup", *args, terminal="utf-8")
        assert (done.code, said in done.error) == (code, True)


def test_copies_that_cannot_fit_are_refused_with_their_size(tmp_path, monkeypatch) -> None:
    (tmp_path / "backup").write_bytes(backup_of("x" * 900_000))
    monkeypatch.setattr("paxoskv.member.storage.disk.free_bytes", lambda _: 2**20)
    done = command("restore", str(tmp_path / "backup"), str(tmp_path / "new"), "a:1", "b:1", "c:1")
    assert done.code == 6
    assert re.search(r"need another \d MiB, but only 1 MiB are free", done.error)
    assert [each.name for each in tmp_path.iterdir()] == ["backup"]
