"""Backups on standard output and standard input, and the one report of both ways to restore."""

from __future__ import annotations

import io
import os
import pty
import subprocess
import tempfile
from hashlib import sha256

import pytest

from bench.harness.cluster import PAXOSKV, free_addresses
from paxoskv._base.gateway_keys import TOKENS
from paxoskv.member.backup.contents import has_live_key
from paxoskv.member.backup.file import BackupError, BackupReader
from paxoskv.member.backup.streams import receive, send
from paxoskv.sync import open_kv
from tests.member.founding.site import Site
from tests.tools.cli.shell import command

from .files import make, read

ITEMS = [("a", 3, b"\x01"), (f"{TOKENS}web", 0, b"\x00")]


def test_only_the_backup_goes_to_standard_output(paxoskv_cluster):
    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        kv.put("a", 1)
    done = command("backup", "-", "--timeout=60", cluster=paxoskv_cluster.addresses)
    assert (done.code, read(done.output).latest) == (0, {"a": (0, b"\x01")})
    assert "standard output: 1 entry. It is a consistent snapshot" in done.error
    assert "1 live key" in done.error


def test_a_backup_that_fails_writes_nothing(tmp_path, monkeypatch):
    arguments = "backup", "-", f"--cluster={free_addresses(1)[0]}", "--timeout=0.01"
    assert command(*arguments)[:2] == (4, b"")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    done = command(*arguments)
    assert (done.code, done.output, "set TMPDIR" in done.error) == (6, b"", True)


def test_a_redirected_backup_is_complete_and_durable(tmp_path, monkeypatch):
    class Unbuffered(io.FileIO):
        def write(self, data):
            return super().write(data[:7])

    data, synced = make(ITEMS), []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.pread(file, 1000, 0)))
    with Unbuffered(tmp_path / "file", "w+") as stream:
        send(io.BytesIO(data), stream, "it")
    assert synced == [data]


def test_other_input_is_refused_before_it_is_stored():
    with pytest.raises(BackupError, match="not a paxoskv backup"):
        receive(io.BytesIO(b"y\n" * 1000), "it", copy := io.BytesIO())
    assert not copy.getvalue()


def test_the_checksum_is_that_of_the_whole_file():
    data = make(ITEMS)
    assert BackupReader(io.BytesIO(data), "it").checksum() == sha256(data).digest()


def test_only_the_latest_version_of_a_token_counts():
    revoked = f"{TOKENS}web", 1, None
    for items, is_live in (ITEMS, True), ([*ITEMS, revoked], False), ([revoked, *ITEMS], False):
        assert has_live_key(BackupReader(io.BytesIO(make(items)), "it"), TOKENS) == is_live


@pytest.mark.processes
def test_a_terminal_a_closed_pipe_and_a_failing_output(paxoskv_cluster):
    def run(*words, **streams):
        done = subprocess.run([*PAXOSKV, *words], stderr=subprocess.PIPE, check=False, **streams)
        assert b"Exception" not in done.stderr
        return done.returncode, done.stderr.decode()

    backup = "backup", "-", "--timeout=60", f"--cluster={paxoskv_cluster.addresses[0]}"
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard), os.fdopen(terminal):
        code, said = run("inspect", "-", stdin=terminal)
        assert (code, "add -T" in said) == (2, True)
    reader, writer = os.pipe()
    with os.fdopen(writer, "w"):
        with os.fdopen(reader):
            code, said = run(*backup, stdout=reader)
            assert (code, "cannot write to standard output" in said) == (6, True)
        assert run(*backup, stdout=writer)[0] == 141


@pytest.mark.processes
@pytest.mark.cpu(20)
def test_bootstrap_reads_a_pipe_and_warns_like_restore(tmp_path, request):
    def bootstrap(data):
        words = [*PAXOSKV, "bootstrap", "--from", "-", "--timeout=90"]
        environment = os.environ | site.environment
        done = subprocess.run(words, input=data, env=environment, capture_output=True, check=False)
        return done.returncode, done.stderr.decode()

    command("restore", "-", f"{tmp_path}/old", "127.0.0.1:1", given=make(ITEMS))
    data = command("backup", "-", f"--from={tmp_path}/old/1").output
    site = Site(tmp_path)
    member = site.nodes[0]
    site.environment["PAXOSKV_CLUSTER"] = member.address
    request.addfinalizer(member.kill)
    site.start(member)

    code, said = bootstrap(data[:-1])
    assert (code, "standard input is truncated" in said) == (6, True)
    code, said = bootstrap(data)  # a member that had been offered the first would refuse this one
    assert code == 0
    assert site.run("get", "a").json == [{"key": "a", "ver": 3, "val": 1}]
    restored = command("restore", "-", f"{tmp_path}/new", "127.0.0.1:1", given=data)
    for warning in "only other members are missing", "longest TTL", "revocations must be repeated":
        (line,) = (each for each in restored.error.splitlines() if warning in each)
        assert line in said.splitlines()
