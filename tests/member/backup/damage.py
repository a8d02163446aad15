"""Damages directories, and rescues their keys."""

from __future__ import annotations

from hashlib import sha256

import pytest

from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from tests.tools.cli.shell import command

from .files import read
from .survivors import ME

OPTION = "--skip-damaged"


@pytest.fixture(autouse=True)
def small_journals(monkeypatch):
    for module in "storage.journal", "backup._salvage":
        monkeypatch.setattr(f"paxoskv.member.{module}.JOURNAL_FILE_BYTES", 2**19)
    monkeypatch.setattr("paxoskv.member.storage.journal.MAX_RECORD_BYTES", 2**17)


def value(key, ver=0, size=300):
    return (sha256(f"{key} {ver}".encode()).digest() * size)[:size]


def put(key, ver=0, size=300):
    """Return the commit of a value that occurs nowhere else; with the size 0, of a tombstone."""
    proposal = Proposal(ProposalId(ME, ver + 1), value(key, ver, size) or None)
    return Commit(Instance(key, ver), proposal.id, proposal)


def flip(path, needle, pattern="store/*"):
    """Flip a bit wherever the files have these bytes."""
    files = [each for each in path.glob(pattern) if needle in each.read_bytes()]
    assert files
    for file in files:
        file.write_bytes(file.read_bytes().replace(needle, bytes([needle[0] ^ 1]) + needle[1:]))


def rescue(file, *directories, option=(OPTION,)):
    return command("backup", str(file), *[f"--from={each}" for each in directories], *option)


def is_whole(done):
    """Return whether a rescue has all keys, and has taken its name. It may be of a minority."""
    is_minority = "no intact majority" in done.error
    assert done.code in ({6} if is_minority else {0, 6})
    return is_minority or not done.code


def saved(file):
    return read(file.read_bytes()).latest


KEYS = [f"key/{number:03}" for number in range(150)]


ALL = {key: (0, value(key)) for key in KEYS}
