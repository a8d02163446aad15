"""The backup file: what is written is read again, and anything else is refused."""

from __future__ import annotations

import errno
import gzip
from hashlib import sha256

import cbor2
import pytest

from paxoskv.limits import MAX_ENCODED_VALUE_BYTES, MAX_VERSION
from paxoskv.member.backup.file import BackupError, BackupSummary, Guarantee, writing
from paxoskv.member.backup.restore import new_token_base
from paxoskv.member.backup.token_base import is_restored, token_base_at

from .files import CLUSTER, make, read

HEADER = ["header", CLUSTER, 0, 1]


def by_the_specification(*blocks):
    """Make a file as docs/storage.md describes it."""
    data = b"paxoskv backup, format 1\n"
    for block in blocks:
        body = cbor2.dumps(block)
        data += len(body).to_bytes(4, "big") + body
        data += sha256(data).digest()
    return data


def test_a_file_of_format_1_is_read():
    entries = ["entries", [["a", 7, b"\x01"], ["gone", 2, None], ["a", 3, b"\x02"]]]
    data = by_the_specification(HEADER, entries, ["uncertain", ["a"]], ["end", "survivors", 3, 1])
    assert read(data) == (
        {"a": (7, b"\x01"), "gone": (2, None)},
        BackupSummary(Guarantee.SURVIVORS, 3, 1),
    )


def test_the_largest_and_the_smallest_entries_come_back():
    large = [(f"{n}" * 1024, MAX_VERSION, bytes(MAX_ENCODED_VALUE_BYTES)) for n in range(5)]
    items = [*large, *[(chr(0x4E00 + n), 0, None) for n in range(20_000)]]
    assert read(make(items)).latest == {key: (ver, value) for key, ver, value in items}


def test_every_truncation_and_every_damaged_byte_is_noticed():
    data = make([("a", 0, b"\x01"), ("b", 1, None)])
    for at in range(1, len(data)):
        with pytest.raises(BackupError, match="FILE is truncated"):
            read(data[:at])
    for at in range(len(data)):
        for bit in (0x02, 0x80):
            with pytest.raises(BackupError, match=r"damaged|has backup format"):
                read(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"", "is empty"),
        (b'{"key":"a","ver":0,"val":1}\n', "is not a paxoskv backup"),
        (gzip.compress(make([]), mtime=0), "decompress it"),
        (b"paxoskv backup, format 2\n", "has backup format 2"),
        (make([]) * 2, "data after its end"),
        (by_the_specification(["end", "snapshot", 0, 0]), "no header"),
        (by_the_specification(HEADER, ["end", "snapshot", 1, 0]), "wrong counts"),
        *[
            (by_the_specification(HEADER, ["entries", [entry]]), "is damaged")
            for entry in (["", 0, None], ["k" * 1025, 0, None], ["a", -1, None], ["a", 0, "x"], 5)
        ],
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_what_is_no_backup_is_refused(data, said):
    with pytest.raises(BackupError, match=said):
        read(data)


@pytest.mark.parametrize(
    ("error", "raised"),
    [(OSError(errno.ENOSPC, "No space"), BackupError), (KeyboardInterrupt, KeyboardInterrupt)],
)
def test_a_failure_leaves_the_earlier_file_and_nothing_else(tmp_path, error, raised):
    path = tmp_path / "backup"
    path.write_bytes(earlier := make([("foo", 0, b"x")]))

    def fail():
        with writing(path) as writer:
            writer.begin(CLUSTER, 0)
            raise error

    with pytest.raises(raised):
        fail()
    assert ([*tmp_path.iterdir()], path.read_bytes()) == ([path], earlier)


def write_empty_backup(path, cluster=CLUSTER, token_base=0):
    with writing(path) as writer:
        writer.begin(cluster, token_base)
        writer.finish(Guarantee.SNAPSHOT)


@pytest.mark.parametrize("length", [0, 5, 40, None])
def test_an_earlier_backup_is_replaced_even_if_it_is_truncated(tmp_path, length):
    path = tmp_path / "backup"
    path.write_bytes(make([("foo", 0, b"x")])[:length])
    write_empty_backup(path)
    assert read(path.read_bytes()).latest == {}


def test_a_file_that_is_no_backup_is_not_replaced(tmp_path):
    path = tmp_path / "notes"
    path.write_bytes(b"precious")
    with pytest.raises(BackupError, match="not a paxoskv backup, and is unchanged"):
        write_empty_backup(path)
    assert ([*tmp_path.iterdir()], path.read_bytes()) == ([path], b"precious")


def test_the_backup_of_a_cluster_gives_way_only_to_one_that_was_restored_since(tmp_path):
    path, other = tmp_path / "backup", b"o" * 16
    path.write_bytes(earlier := by_the_specification(["header", CLUSTER, 0, 100]))
    # Made by `init`; restored before that backup; bootstrapped without a backup.
    for token_base in (0, 99, new_token_base(None)):
        with pytest.raises(BackupError, match=f"backup of cluster {CLUSTER.hex()}"):
            write_empty_backup(path, other, token_base)
        assert ([*tmp_path.iterdir()], path.read_bytes()) == ([path], earlier)
    write_empty_backup(path, other, 101)
    assert read(path.read_bytes()).latest == {}


def test_a_restored_cluster_without_keys_does_not_replace_a_backup_with_keys(tmp_path):
    (path := tmp_path / "backup").write_bytes(earlier := make([("foo", 0, b"x")]))
    with pytest.raises(BackupError, match="is unchanged"):
        write_empty_backup(path, b"o" * 16, token_base_at(2**60, restored=True))
    assert path.read_bytes() == earlier


def test_a_token_base_tells_a_restore_from_an_empty_cluster_at_any_time():
    for time in range(2**50, 2**50 + 3000):
        restored, empty = (token_base_at(time, restored=each) for each in (True, False))
        assert (is_restored(restored), is_restored(empty)) == (True, False)
        assert max(2**50, time - 1024) <= empty <= time <= restored <= time + 1


def test_the_file_is_private_and_a_link_to_it_stays(tmp_path):
    link, path = tmp_path / "latest", tmp_path / "backup"
    link.symlink_to(path)
    with writing(link) as writer:
        writer.begin(CLUSTER, 0)
        writer.finish(Guarantee.SNAPSHOT)
    assert (link.is_symlink(), path.stat().st_mode & 0o777) == (True, 0o600)
    assert read(path.read_bytes()).latest == {}
