"""What `backup`, `inspect` and `restore` say about a backup, and which files `backup` replaces."""

from __future__ import annotations

import sys
from datetime import UTC, datetime

from paxoskv.gateway.stored import TOKENS
from paxoskv.sync import open_kv

from ..cli.shell import command
from .files import CLUSTER, make

ITEMS = [("a", 0, b"\x00"), ("a", 1, None), ("b", 2, b"\xf6"), ("b", 2, b"\xf6"), ("b", 1, None)]
ITEMS += [("c", 0, None), ("c", 1, b"\x01"), (f"{TOKENS}t", 0, b"\x00"), (f"{TOKENS}t", 1, None)]
ITEMS += [("d", 0, None)]


def test_inspect_verifies_a_file_and_counts_each_key_once(tmp_path):
    (file := tmp_path / "file").write_bytes(data := make(ITEMS))
    (found,) = command("inspect", str(file)).json
    assert datetime.fromisoformat(found.pop("time")) <= datetime.now(UTC)
    assert found == {
        "cluster": CLUSTER.hex(),
        "guarantee": "snapshot",
        "live": 2,
        "deleted": 3,
        "uncertain": 0,
    }
    assert b"2 live keys and 3 deleted keys" in command("inspect", str(file), terminal="utf-8")[1]
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert command("inspect", str(file))[:2] == (6, b"")


def test_restore_counts_and_warns_of_live_tokens(tmp_path):
    for live, items in (2, ITEMS), (3, [*ITEMS, (f"{TOKENS}u", 0, b"\x00")]):
        (file := tmp_path / "file").write_bytes(make(items))
        done = command("restore", str(file), f"{tmp_path}/{live}", "127.0.0.1:1")
        assert f"{live} live keys and 3 deleted keys" in done.error
        assert ("revocations must be repeated" in done.error) == (live == 3)


def test_the_backup_of_a_wiped_store_looks_different(tmp_path, paxoskv_cluster, monkeypatch):
    def back_up():
        done = command("backup", f"{tmp_path}/file", cluster=paxoskv_cluster.addresses)
        assert done.code == 0
        return done

    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        kv.put("a", None)
        done = back_up()
        assert done.output.endswith(b"a later version. It has 1 live key and 0 deleted keys.\n")
        assert "warning" not in done.error
        kv.delete("a")
    done = back_up()
    assert done.output.endswith(b" 0 live keys and 1 deleted key.\n")
    assert "no live key" in done.error
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    assert "is complete, but its keys were not counted" in back_up().error


def test_directories_replace_an_online_backup_only_by_force(tmp_path):
    assert command("init", f"{tmp_path}/cluster", "127.0.0.1:1").code == 0
    rescue = "backup", str(file := tmp_path / "file"), f"--from={tmp_path}/cluster/1"
    assert command(*rescue).code == 0
    assert command(*rescue).code == 0
    cluster = bytes.fromhex(command("inspect", str(file)).json[0]["cluster"])
    file.write_bytes(online := make(ITEMS, cluster=cluster))
    refused = command(*rescue)
    assert (refused.code, "--force" in refused.error, file.read_bytes()) == (6, True, online)
    assert command(*rescue, "--force").code == 0
    assert command("inspect", str(file)).json[0]["guarantee"] == "survivors"
    file.write_bytes(foreign := make(ITEMS))
    assert (command(*rescue, "--force").code, file.read_bytes()) == (6, foreign)
