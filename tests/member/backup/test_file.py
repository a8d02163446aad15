"""The backup file: what is written is read again, and anything else is refused."""

from __future__ import annotations

import errno
import gzip
from hashlib import sha256

import cbor2
import pytest

from paxoskv.limits import MAX_ENCODED_VALUE_BYTES, MAX_VERSION
from paxoskv.member.backup.file import BackupError, BackupSummary, Guarantee
from paxoskv.member.backup.saving import writing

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
        with writing(path, lambda *_: None) as writer:
            writer.begin(CLUSTER, 0)
            raise error

    with pytest.raises(raised):
        fail()
    assert ([*tmp_path.iterdir()], path.read_bytes()) == ([path], earlier)


def test_the_file_is_private_and_a_link_to_it_stays(tmp_path):
    link, path = tmp_path / "latest", tmp_path / "backup"
    link.symlink_to(path)
    with writing(link, lambda *_: None) as writer:
        writer.begin(CLUSTER, 0)
        writer.finish(Guarantee.SNAPSHOT)
    assert (link.is_symlink(), path.stat().st_mode & 0o777) == (True, 0o600)
    assert read(path.read_bytes()).latest == {}
