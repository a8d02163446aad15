"""A rescue of a store with many uncompacted tables, as the restarts of a damaged member leave."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing

import pytest

from paxoskv.member.storage.engines import open_store
from paxoskv.member.storage.records import HISTORY
from tests.conftest import needs_rocksdict

from .damage import KEYS, OPTION, flip, put, saved, value
from .survivors import deliver, new_directories

pytestmark = [pytest.mark.processes, needs_rocksdict]


async def test_the_soft_limit_is_raised_and_the_hard_one_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PAXOSKV_ENGINE", "rocksdb")
    (path,) = new_directories(tmp_path / "old", 1)
    await deliver(path, *map(put, KEYS))
    await deliver(path)
    with closing(open_store(path / "store", is_damaged=True)) as store:
        for _ in range(80):
            store.write([(HISTORY, *store.get([HISTORY]))])
            store.flush()
    flip(path, value(KEYS[70])[:32])

    def rescue(limit):
        shell = ["sh", "-c", f'ulimit {limit} && exec "$@"', "sh", sys.executable, "-m", "paxoskv"]
        words = ["backup", tmp_path / "file", "--from", path, OPTION]
        return subprocess.run([*shell, *words], capture_output=True, text=True, check=False).stderr

    said = rescue("-n 64")
    assert ("ulimit -Hn" in said, "TMPDIR" in said) == (True, False), said
    assert "ulimit" not in rescue("-Sn 64")
    assert len(saved(tmp_path / "file")) > len(KEYS) - 15
