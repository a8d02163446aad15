"""A backup from data directories."""

from __future__ import annotations

import re
import shutil

import pytest

from paxoskv._base.identity import Address, Epoch, Member
from paxoskv.member.backup.file import Guarantee
from paxoskv.member.storage.directory import REFUSED_MARK, hold_directory
from paxoskv.paxos.messages import (
    FAST,
    PURGES,
    Accept,
    Ballot,
    Commit,
    Instance,
    Proposal,
    ProposalId,
)
from paxoskv.paxos.purging import Freeze, Purge
from tests.member.storage.format4 import unpack
from tests.tools.cli.shell import command

from .damage import is_whole
from .files import read
from .survivors import ME, attest, chosen, deliver, fingerprint, new_directories, proposal


@pytest.fixture(autouse=True)
def small_journals(monkeypatch):
    monkeypatch.setattr("paxoskv.member.storage.journal.JOURNAL_FILE_BYTES", 2**16)
    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 2**13)


def vote(key, ver, letter, n=0):
    return Accept(Instance(key, ver), Ballot(n, ME) if n else FAST, proposal(letter), append=False)


def back_up(file, *directories):
    return command("backup", str(file), *[f"--from={each}" for each in directories])


async def test_each_key_is_as_the_best_informed_survivor_knew_it(tmp_path):
    a, b, c, _, _ = new_directories(tmp_path / "old", 5)
    keys = "newer", "known", "ballot", "frequent"
    newer, known, ballot, frequent = keys
    await deliver(a, chosen(newer, 1, "x"), vote(known, 0, "x", 9), vote(frequent, 0, "x"))
    await deliver(b, vote(newer, 2, "y"), vote(ballot, 0, "x"), vote(frequent, 0, "y"))
    await deliver(c, chosen(known, 0, "y"), vote(ballot, 0, "y", 1), vote(frequent, 0, "y"))
    before = fingerprint(tmp_path / "old")
    done = back_up(tmp_path / "file", a, b, c, a)
    latest, summary = read((tmp_path / "file").read_bytes())
    assert latest == dict.fromkeys(keys, (0, b"y")) | {newer: (2, b"y")}
    assert (summary.guarantee, summary.uncertain) == (Guarantee.SURVIVORS, 3)
    assert "version 2 of 'newer' rests on votes alone" in done.error
    assert b"not a snapshot" in done.output
    assert "disagree" not in done.error
    assert fingerprint(tmp_path / "old") == before


@pytest.mark.parametrize("evidence", [None, "mark", "attestation"])
async def test_r10_keys_with_two_histories_are_named(tmp_path, evidence):
    a, b, _ = new_directories(tmp_path / "old")
    copy = shutil.copytree(b, tmp_path / "copy")
    if evidence == "attestation":
        await attest(b, to=a)
    elif evidence == "mark":
        (copy / REFUSED_MARK).touch()
    histories = {  # for each key, what the two acceptors know
        "same version": ([chosen, 0, "x"], [chosen, 0, "y"]),
        "overtaken": ([chosen, 0, "x"], [chosen, 0, "y", 1, "z"]),
        "reunited": ([chosen, 0, "x", 1, "z"], [chosen, 0, "y", 1, "z"]),
        "only a vote": ([vote, 0, "x"], [chosen, 0, "y"]),
        "far behind": ([chosen, 0, "x"], [chosen, 50, "y"]),
        "lagging": ([chosen, 0, "x"], [chosen, 0, "x", 1, "y"]),
        "equal": ([vote, 0, "x"], [chosen, 0, "x"]),
        "unknown to one": ([chosen], [chosen, 0, "x"]),
    }
    for side, path in enumerate([a, copy]):
        requests = []
        for key, sides in histories.items():
            request, *steps = sides[side]
            requests += [request(key, *each) for each in zip(steps[::2], steps[1::2], strict=True)]
        await deliver(path, *requests)
    done = back_up(tmp_path / "file", a, copy)
    expected = [*histories][: 5 if evidence else 3]
    assert re.findall("disagree on '(.*)'", done.error) == sorted(expected)
    assert f"the backup has version 1 from {copy}; compare version 0 in {a}" in done.error
    assert read((tmp_path / "file").read_bytes()).summary.uncertain == len(expected)


async def test_a_removed_member_is_named_and_its_void_votes_do_not_count(tmp_path):
    (path,) = new_directories(tmp_path / "old", 1)
    without_it = Epoch(2, (Member(b"n" * 16, Address("127.0.0.1", 9)),))
    await deliver(path, chosen("foo", 0, "x"), vote("foo", 1, "y"), then=without_it)
    assert "was removed" in back_up(tmp_path / "file", path).error
    assert read((tmp_path / "file").read_bytes()).latest == {"foo": (0, b"x")}


@pytest.mark.heavy
def test_directories_of_format_4_are_read_and_not_upgraded(tmp_path):
    old = tmp_path / "old"
    expected = unpack("killed", old)["reads"]
    before = fingerprint(old)
    done = back_up(tmp_path / "file", old / "1", old / "2")
    assert (done.code, "upgraded" in done.error, fingerprint(old)) == (0, False, before)
    latest, _ = read((tmp_path / "file").read_bytes())
    for key, versions in expected.items():
        if versions:
            ver, value = latest[key]
            assert ver >= max(map(int, versions))
            hexadecimal = value and value.hex()
            assert versions.get(str(ver), hexadecimal) == hexadecimal


def test_what_cannot_be_used_leaves_the_earlier_backup(tmp_path):
    a, b, damaged = new_directories(tmp_path / "old")
    (foreign,) = new_directories(tmp_path / "other", 1)
    for table in damaged.glob("store/*.s[sq]*"):  # .sst or .sqlite
        table.write_bytes(bytes(table.stat().st_size))
    file = tmp_path / "file"
    assert is_whole(back_up(file, a))
    earlier = file.read_bytes()
    with hold_directory(b):
        for directories, said in [
            ([a, foreign], "belong to different clusters"),
            ([a, b], "in use by another process"),
            ([tmp_path / "old"], "with a --from of its own"),
            ([a, damaged], f"{damaged / 'store'}"),
        ]:
            done = back_up(file, *directories)
            assert (done.code, said in done.error) == (6, True)
    assert back_up(a / "file", a).code == 2
    assert sorted(each.name for each in tmp_path.iterdir()) == ["file", "old", "other"]
    assert file.read_bytes() == earlier


async def test_r9_an_old_or_frozen_directory_brings_no_purged_value_back(tmp_path):
    old, frozen, purged = new_directories(tmp_path / "cluster")
    values = chosen("j/gone", 0, "a"), chosen("j/live", 0, "b")
    tombstone = Proposal(ProposalId(ME, 1), None)
    deletion = Commit(Instance("j/gone", 1), tombstone.id, tombstone)
    await deliver(old, *values)
    await deliver(frozen, *values, deletion, Freeze(0, "j/", "j0", 1), vote(PURGES, 0, "p"))
    await deliver(purged, deletion, Purge("j/", "j0", 2, ("j/live",)))  # it has missed "j/live"
    for other, left in (frozen, {"j/gone": (1, None)}), (purged, {}):
        file = tmp_path / other.name
        assert back_up(file, old, other).code == 0
        assert read(file.read_bytes()).latest == {"j/live": (0, b"b"), **left}
    (old / REFUSED_MARK).touch()
    assert "omits the purged key 'j/gone'" in back_up(tmp_path / "disputed", old, purged).error


@pytest.mark.parametrize(("members", "given", "code"), [(3, 1, 6), (3, 2, 0), (1, 1, 0)])
def test_a_rescue_from_a_minority_is_written_but_exits_with_6(tmp_path, members, given, code):
    directories = new_directories(tmp_path / "old", members)[:given]
    done = back_up(tmp_path / "file", *directories)
    assert (done.code, "may lack writes" in done.error) == (code, bool(code))
    assert command("inspect", str(tmp_path / "file")).code == 0
