"""Which engine a directory gets, and what a Python does that lacks the engine of a directory."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from paxoskv.errors import DirectoryError
from paxoskv.member.storage.engines import ENGINE_VARIABLE, Engine, engine_of, open_store
from tests.conftest import NO_ROCKSDICT
from tests.tools.cli.shell import command

ROOT = Path(__file__).parents[3]


def init(path, **environment):
    return command("init", str(path), "127.0.0.1:1", **{ENGINE_VARIABLE: ""} | environment)


def test_rocksdb_is_the_default_and_the_environment_chooses(tmp_path):
    assert init(tmp_path / "a").code == init(tmp_path / "b", PAXOSKV_ENGINE="sqlite").code == 0
    assert engine_of(tmp_path / "a/1/store") is (Engine.SQLITE if NO_ROCKSDICT else Engine.ROCKSDB)
    assert engine_of(tmp_path / "b/1/store") is Engine.SQLITE
    assert "\nformat = 2\n" in (tmp_path / "b/1/acceptor.toml").read_text()
    mistyped = init(tmp_path / "c", PAXOSKV_ENGINE="sqlight")
    assert (mistyped.code, "rocksdb or sqlite" in mistyped.error) == (6, True)
    assert not (tmp_path / "c").exists()


def test_without_rocksdict_a_new_directory_gets_sqlite(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    done = init(tmp_path / "a")
    assert (done.code, "warning" in done.error) == (0, False)
    assert engine_of(tmp_path / "a/1/store") is Engine.SQLITE
    refused = init(tmp_path / "b", PAXOSKV_ENGINE="rocksdb")
    assert (refused.code, "install the package rocksdict" in refused.error) == (6, True)
    assert not (tmp_path / "b").exists()


def test_a_rocksdb_without_rocksdict_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    (tmp_path / "CURRENT").touch()
    with pytest.raises(DirectoryError, match=r"needs RocksDB.*Python 3.11 to 3.14.*replace this"):
        open_store(tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["CURRENT"]


@pytest.mark.processes
def test_a_missing_library_is_named(tmp_path):
    error = "libstdc++.so.6: cannot open shared object file"
    (tmp_path / "rocksdict.py").write_text(f"raise ImportError({error!r})")
    done = subprocess.run(
        [sys.executable, "-m", "paxoskv", "init", tmp_path / "new", "127.0.0.1:1"],
        env=os.environ | {"PYTHONPATH": str(tmp_path), ENGINE_VARIABLE: ""},
        capture_output=True,
        text=True,
        check=True,
    )
    assert re.search(r"warning: .*gets the slower SQLite; install .*libstdc\+\+6", done.stderr)


def test_the_command_for_free_threaded_builds_installs_all_other_dependencies():
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [line] = re.findall(r"pip install --no-deps \. && (.*)", (ROOT / "docs/setup.md").read_text())
    named = {re.split("[<>=]", each)[0] for each in shlex.split(line)[2:]}
    of_trio = {"sortedcontainers", "outcome", "idna"}
    assert named | of_trio == {each.split()[0] for each in needed} - {"rocksdict"}


@pytest.mark.parametrize(("minor", "code"), [(23, 6), (24, 0)])
def test_an_sqlite_that_is_too_old_is_refused(tmp_path, monkeypatch, minor, code):
    monkeypatch.setattr("sqlite3.sqlite_version_info", (3, minor, 0))
    monkeypatch.setattr("sqlite3.sqlite_version", f"3.{minor}.0")
    done = init(tmp_path / "new", PAXOSKV_ENGINE="sqlite")
    assert (done.code, (tmp_path / "new").exists()) == (code, not code)
    assert ("needs SQLite 3.24 or later, and this Python has 3.23.0" in done.error) == bool(code)
