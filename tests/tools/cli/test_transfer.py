"""`paxoskv export` and `paxoskv import`."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from paxoskv import Entry, Unavailable
from paxoskv._base.gateway_keys import TOKENS, Content, with_flags
from paxoskv.client.client import Client
from paxoskv.sync import open_kv
from paxoskv.tools.transfer.exporting import Exporter
from tests.member.backup.files import make
from tests.tools.transfer.files import lines

from .shell import command

INCOMPLETE = b'{"error":"this export is incomplete"}\n'
HELD = Content(b"leader", flags=7, locks=1, session="s1").to_value()


@pytest.fixture
def kv(paxoskv_cluster):
    with open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        yield kv


@pytest.fixture
def run(paxoskv_cluster):
    def run(*args, code=0, **options):
        done = command(*map(str, args), cluster=paxoskv_cluster.addresses, **options)
        assert done.code == code
        return done

    return run


def counts(created=0, replaced=0, unchanged=0, skipped=0, **more):
    return [dict(created=created, replaced=replaced, unchanged=unchanged, skipped=skipped, **more)]


def values(kv):
    return {entry.key: entry.val for entry in kv.scan()}


def test_a_mistaken_deletion_is_undone_from_a_backup(kv, run, tmp_path):
    kv.put("config/none", None)
    kv.put("config/bytes", b"\xff", ttl=600)
    kv.put("config/newer", "old")
    kv.put("other", 0)
    run("backup", tmp_path / "file")
    run("delete", "--prefix", "config/")
    kv.put("config/newer", "new")
    exported = run("export", "config/", "--from", tmp_path / "file").output
    done = run("import", "-", "--missing", given=exported)
    assert done.json == counts(created=2, skipped=1)
    assert "skipped 'config/newer'" in done.error
    assert [*kv.scan("config/")] == [
        Entry("config/bytes", 2, b"\xff", ttl=pytest.approx(570, abs=30)),
        Entry("config/newer", 2, "new"),
        Entry("config/none", 2, None),
    ]


@pytest.fixture
def back_up(run, tmp_path, monkeypatch):
    def back_up(*, seconds_ago):
        then = time.time() - seconds_ago
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: then)
            run("backup", tmp_path / "file")
        return tmp_path / "file"

    return back_up


def test_an_undo_gives_no_value_more_time_than_it_can_have_left(kv, run, back_up):
    for key, ttl in {
        "code": 600,
        "other code": 900,
        "lost": 3600,
        "live": 3600,
        "set": None,
    }.items():
        kv.put(key, 1, ttl=ttl)
    exported = run("export", "--from", back_up(seconds_ago=1000))
    assert exported.error == "left out 2 values whose TTL has run out since the backup\n"
    for key in "code", "other code", "lost", "set":
        kv.delete(key)
    done = run("import", "-", "--missing", given=exported.output)
    assert (done.json, done.error) == (counts(created=2, unchanged=1), "")
    ttls = {entry.key: entry.ttl for entry in kv.scan()}
    assert ttls == {"live": 3600, "lost": pytest.approx(2570, abs=30), "set": None}
    done = run("import", "-", given=exported.output)
    assert done.error == "skipped 'live': it has an equal value with another TTL\n"


def test_a_clock_behind_the_backup_exports_only_prefixes_without_a_ttl(kv, run, back_up):
    kv.put("codes/1", 1, ttl=600)
    kv.put("settings/1", 1)
    file = back_up(seconds_ago=-1000)
    done = run("export", "--from", file, code=6)
    assert done.output == INCOMPLETE
    assert "correct the clock" in done.error
    assert len(run("export", "settings/", "--from", file).json) == 1


def test_a_number_that_would_be_rounded_stops_an_import_before_its_first_write(kv, run):
    file = lines({"a": 1}) + b'{"key":"b","val":[%b]}'
    done = run("import", "-", given=file % b"1.234567890123456789", code=6)
    assert "nothing was imported: standard input, line 2: a float cannot hold" in done.error
    assert values(kv) == {}
    run("import", "-", given=file % b'"1.234567890123456789"')
    assert values(kv) == {"a": 1, "b": ["1.234567890123456789"]}


def test_a_dry_run_counts_as_the_import_does_and_a_second_import_writes_nothing(kv, run):
    kv.put("equal", 1)
    kv.put("float", 1.0)
    file = lines({"equal": 1, "float": 1, "new": 1})
    dry = run("import", "-", "--dry-run", given=file)
    assert (dry.json, dry.error) == (counts(1, 1, 1, dry_run=True), "would replace 'float'\n")
    assert [entry.ver for entry in kv.scan()] == [0, 0]
    assert run("import", "-", given=file, terminal="utf-8").output == (
        b"created 1 key, replaced 1 live value, left 1 unchanged, and skipped 0\n"
    )
    assert run("import", "-", given=file).json == counts(unchanged=3)
    assert [entry.ver for entry in kv.scan()] == [0, 1, 0]


def test_locks_stay_out_of_an_export_and_survive_an_import(kv, run):
    kv.put("ids", [bytes(16)])  # like a lock, but without a ttl
    with kv.lock("lock", ttl=600, owner="me"), kv.semaphore("s", 1, ttl=600):
        kv.put("lease", None, ttl=600)
        done = run("export")
        assert [line["key"] for line in done.json] == ["ids", "lease"]
        assert "'lock'" in done.error
        assert "'s/0'" in done.error
        before = [*kv.scan()]
        done = run("import", "-", given=lines({"lock": 1, "s/0": 1, "lease": None}))
        assert done.json == counts(skipped=3)
        assert "skipped 'lock': it is a lock, held by 'me'" in done.error
        assert "skipped 'lease'" in done.error
        assert [*kv.scan()] == before
        scanned = run("scan").output
    assert run("import", "-", given=scanned).json == counts(unchanged=2, skipped=2)
    assert kv.get("lock") is None


def test_a_copy_of_a_held_key_is_data_for_an_import(kv, run):
    held = Content(b"leader", locks=1, session="s1", key="held").to_value()
    for key in "held", "copy":
        kv.put(key, held)
    done = run("import", "-", given=lines({"held": 1, "copy": 1}))
    assert (done.json, kv.get("copy").val) == (counts(replaced=1, skipped=1), 1)


def test_what_the_gateway_stores(kv, run):
    freed = Content(b"old", locks=3, former="s0")
    kv.put(f"{TOKENS}t", "rights")
    kv.put("freed", freed.to_value())
    kv.put("held", HELD)
    kv.put("hidden", Content(former="s0").to_value(), ttl=60)
    before, exported, scanned = values(kv), run("export"), run("scan").output
    assert [line["key"] for line in exported.json] == ["freed", "held"]
    assert b"s1" not in exported.output
    assert run("import", "-", given=exported.output).json == counts(unchanged=1, skipped=1)
    consul = b'[{"key":"freed","flags":5,"value":"bmV3"},{"key":"held","flags":0,"value":""}]'
    assert "skipped 'held'" in run("import", "-", given=consul).error
    assert values(kv) == before | {"freed": Content(b"new", 5, locks=3, former="s0").to_value()}
    for key in before:
        kv.delete(key)
    assert run("import", "-", given=scanned).json == counts(created=2, skipped=2)
    assert values(kv) == {"freed": b"old", "held": with_flags(b"leader", 7)}


def test_bad_input_writes_nothing_and_the_last_duplicate_counts(kv, run, tmp_path):
    file = lines({"a": 1}) + lines({"a": 2})
    assert "line 3" in run("import", "-", given=file + b"{", code=6).error
    assert "cannot read" in run("import", tmp_path / "none", code=6).error
    assert "no keys" in run("import", "-").error
    assert "no key" in run("export").error
    assert "'a' occurs more than once" in run("import", "-", given=file).error
    assert kv.history("a") == [Entry("a", 0, 2)]


def test_an_interrupted_import_says_so_and_is_finished_by_the_next(kv, run, monkeypatch):
    monkeypatch.setattr("paxoskv.tools.transfer.importing._BATCH_KEYS", 2)
    monkeypatch.setattr("paxoskv._base.progress.REPORT_INTERVAL", 0)
    file, append = lines(dict.fromkeys("abc", 1)), Client.append

    async def fail_at_c(client, name, key, compute, **options):
        if key == "c":
            raise Unavailable("no quorum")
        return await append(client, name, key, compute)

    with monkeypatch.context() as patch:
        patch.setattr(Client, "append", fail_at_c)
        done = run("import", "-", given=file, code=4)
    assert not done.output
    assert "done with 2 of 3 keys" in done.error
    assert "run it again" in done.error
    assert run("import", "-", given=file).json == counts(created=1, unchanged=2)


def test_a_backup_is_exported_by_its_highest_versions_or_not_at_all(tmp_path):
    items = [("c", 1, b"\x01"), ("b", 0, b"\x00"), ("a", 0, None), ("c", 0, None)]
    data = make([*items, ("b", 1, None), ("a", 1, b"\x02")])
    (file := tmp_path / "file").write_bytes(data)
    assert command("export", "--from", str(file)).json == [
        {"key": "a", "ver": 1, "val": 2},
        {"key": "c", "ver": 1, "val": 1},
    ]
    file.write_bytes(data[:-1])
    assert command("export", "--from", str(file))[:2] == (6, INCOMPLETE)


def test_an_export_that_fails_before_its_first_key_makes_the_import_fail(run, nobody, tmp_path):
    for code, *options in (
        (4, "--cluster", nobody, "--timeout", "0.05"),
        (6, "--from", f"{tmp_path}/none"),
        (2,),
        (2, "--clutser", nobody),
        (2, "--cluster", nobody, "--ca", __file__),
        (2, "--cluster", nobody, *(f"--{each}={__file__}" for each in ("ca", "cert", "key"))),
    ):
        assert command("export", *options)[:2] == (code, INCOMPLETE)
    assert "incomplete" in run("import", "-", given=INCOMPLETE, code=6).error


@pytest.mark.processes
@pytest.mark.parametrize("is_writing", [False, True])
def test_an_import_ends_on_sigterm_and_says_if_it_may_have_written(is_writing):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        cluster = f"--cluster=127.0.0.1:{silent.getsockname()[1]}", "--timeout=100"
        words = sys.executable, "-m", "paxoskv", "import", "-", *cluster
        with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            process.stdin.write(lines({"a": 1}) + b" " * 2**21)  # more than a pipe holds
            process.stdin.flush()
            with ExitStack() as stack:
                if is_writing:
                    process.stdin.close()
                    stack.enter_context(silent.accept()[0])
                process.terminate()
                assert (b"run it again" in process.stderr.read()) == is_writing
    assert process.returncode == -signal.SIGTERM


@pytest.mark.parametrize("from_backup", [False, True])
def test_an_export_that_is_terminated_does_not_look_complete(
    paxoskv_cluster, kv, run, tmp_path, monkeypatch, from_backup
):
    def add_and_terminate(*args):
        add(*args)
        signal.raise_signal(signal.SIGTERM)

    def die(*_):
        left.append(sys.stdout.buffer.getvalue())
        sys.exit(1)

    kv.put("a", 1)
    (file := tmp_path / "file").write_bytes(make([("a", 0, b"\x01")]))
    add, left = Exporter.add, []
    monkeypatch.setattr(Exporter, "add", add_and_terminate)
    before = signal.signal(signal.SIGTERM, die)
    try:
        command("export", *["--from", str(file)] * from_backup, cluster=paxoskv_cluster.addresses)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert "incomplete" in run("import", "-", given=left[0], code=6).error
