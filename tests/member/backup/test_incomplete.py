"""A key on which the members disagree costs only that key, and the backup says so."""

from __future__ import annotations

import pytest
import trio

from paxoskv import open_kv
from paxoskv.member.backup import online
from paxoskv.member.backup.file import Guarantee
from paxoskv.paxos.messages import Commit, Instance
from paxoskv.values import encode_value
from tests.client.admin.lettered import at, lettered_cluster
from tests.tools.cli.shell import command

from .files import Recording, read

KEY, VERSION = "m/broken", 4711
OTHERS = {key: (0, encode_value(1)) for key in "az"}


async def break_key(kv):
    """Write two sound keys, and tell each member of another value for a third."""
    for key in OTHERS:
        await kv.put(key, 1)
    members, own = kv._whole.cluster, kv._whole.proposal(None)
    for value, link in enumerate(members.links.values()):
        commit = Commit(Instance(KEY, VERSION), own.id, own._replace(value=encode_value(value)))
        await members.ask(link, [commit], members.epoch.number)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_other_keys_are_saved(autojump_clock, monkeypatch, caplog, is_interrupted):
    async def fail(_):
        raise online._SourceLostError

    if is_interrupted:
        monkeypatch.setattr(online._SnapshotAttempt, "take", fail)
    async with lettered_cluster(), open_kv(at("abc")) as kv:
        await break_key(kv)
        latest, summary = await (writer := Recording()).back_up(kv)
        assert (latest, writer.uncertain) == (OTHERS, [KEY])
        assert summary == (Guarantee.ACKNOWLEDGED, 2, 1, True)
        assert f"cannot back up {KEY!r}" in caplog.text
        assert is_interrupted or f"version {VERSION}" in caplog.text
        await kv.set(KEY, VERSION + 1, "repaired")
        latest, summary = await writer.back_up(kv)
    assert (KEY in latest, summary.lacks_keys) == (True, False)


@pytest.mark.processes
def test_it_never_passes_for_a_complete_backup(tmp_path, paxoskv_cluster):
    async def prepare():
        async with open_kv(addresses, timeout=60) as kv:
            await break_key(kv)

    addresses, old, new = paxoskv_cluster.addresses, tmp_path / "old", tmp_path / "new"
    assert command("backup", str(old), cluster=addresses).code == 0
    earlier = old.read_bytes()
    trio.run(prepare)
    for file, number in (old, 1), (new, 1), (new, 2):
        done = command("backup", str(file), cluster=addresses)
        incomplete = tmp_path / f"{file.name}.incomplete-{number}"
        assert (done.code, read(incomplete.read_bytes()).latest) == (6, OTHERS)
        assert f"{KEY!r}: at version {VERSION}" in done.error
        assert f"{incomplete} is incomplete" in done.error
        assert b"every write" not in done.output
    assert (old.read_bytes(), new.exists()) == (earlier, False)
    assert command("backup", "-", cluster=addresses)[:2] == (6, b"")

    name = str(incomplete.rename(new))
    assert command("inspect", name).json[0]["lacks_keys"]
    assert b"it lacks keys" in command("inspect", name, terminal="utf-8").output
    assert command("inspect", name, "--supersedes", str(old)).code == 1
    assert "it lacks keys" in command("export", "--from", name).error
    assert "it lacks keys" in command("restore", name, str(tmp_path / "c"), "127.0.0.1:1").error
