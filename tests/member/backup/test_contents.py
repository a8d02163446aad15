"""What `backup`, `inspect` and `restore` say about a backup."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from paxoskv._base.gateway_keys import SESSIONS, TOKENS, Content
from paxoskv.leases import leased
from paxoskv.sync import open_kv
from paxoskv.values import encode_value
from tests.tools.cli.shell import command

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


def test_a_backup_may_come_from_standard_input(tmp_path):
    data = make(ITEMS)
    assert command("inspect", "-", given=data).json[0]["live"] == 2
    assert len(command("export", "--from", "-", given=data).json) == 2
    assert command("restore", "-", f"{tmp_path}/new", "127.0.0.1:1", given=data).code == 0
    assert "standard input is truncated" in command("inspect", "-", given=data[:-1]).error


DATA = [(key, 0, b"\x01") for key in "abcd"]
TRANSIENT = [(f"heartbeat/{n}", 0, leased(b"\x01", 10)) for n in range(3)]
TRANSIENT += [(f"leader/{n}", 0, encode_value(Content(b"", session="s").to_value())) for n in "123"]
INTERNAL = [(f"{prefix}{n}", 0, b"\x01") for prefix in (TOKENS, SESSIONS) for n in range(3)]


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        (DATA, DATA[:2], 0),
        (DATA, DATA[:1], 1),
        (DATA, TRANSIENT + INTERNAL, 1),
        (TRANSIENT, TRANSIENT[:1], 0),
        (TRANSIENT, INTERNAL, 1),
        ([], [], 0),
    ],
)
def test_a_backup_is_superseded_only_by_one_that_still_has_data(tmp_path, old, new, code):
    (file := tmp_path / "old").write_bytes(make(old))
    done = command("inspect", "-", "--supersedes", str(file), given=make(new))
    assert (done.code, done.output, f"keep {file}: " in done.error) == (code, b"", bool(code))


def test_a_damaged_older_or_foreign_backup_supersedes_nothing(tmp_path):
    older = make(DATA)
    (file := tmp_path / "old").write_bytes(make(DATA))
    for new, code in (older, 1), (make(DATA, cluster=b"o" * 16), 1), (make(DATA)[:-1], 6):
        assert command("inspect", "-", "--supersedes", str(file), given=new).code == code


def test_restore_counts_and_warns_of_live_tokens(tmp_path):
    for live, items in (2, ITEMS), (3, [*ITEMS, (f"{TOKENS}u", 0, b"\x00")]):
        (file := tmp_path / "file").write_bytes(make(items))
        done = command("restore", str(file), f"{tmp_path}/{live}", "127.0.0.1:1")
        assert f"{live} live keys and 3 deleted keys" in done.error
        assert ("revocations must be repeated" in done.error) == (live == 3)


def test_the_backup_of_a_wiped_store_looks_different(tmp_path, paxoskv_cluster):
    def back_up():
        done = command("backup", f"{tmp_path}/file", "--force", cluster=paxoskv_cluster.addresses)
        assert done.code == 0
        return done

    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        kv.put("a", None)
        done = back_up()
        assert done.output.endswith(b"a later version. It has 1 live key and 0 deleted keys.\n")
        assert "warning" not in done.error
        kv.delete("a")
        kv.put(f"{TOKENS}t", "rights")
    done = back_up()
    assert done.output.endswith(b" 0 live keys and 1 deleted key.\n")
