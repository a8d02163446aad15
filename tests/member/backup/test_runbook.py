"""The nightly jobs of the manual. ``tests/deployment/test_procedures.py`` has the restore."""

from __future__ import annotations

import os
import re
import sys

import pytest

from paxoskv import sync
from paxoskv._base.gateway_keys import TOKENS
from tests.tools.cli.documents import ROOT, blocks, run
from tests.tools.cli.shell import command

from .files import make

# A file size limit of 0 fails the backup's writes, as a full disk does.
FULL_UNTIL_PRUNED = f"""
paxoskv() (
    if [ "$1" = backup ] && [ -e older.backup ]; then ulimit -f 0; fi
    exec {sys.executable} -m paxoskv "$@"
)
"""


def job_of_the_manual(address):
    (job,) = (each for each in blocks("docs/backup.md", "bash") if "--supersedes" in each)
    job = re.sub("export PAXOSKV_CERT.*", "", job)  # tests/deployment/ runs it with TLS
    return re.sub("kv-0:3331.*", address, job.replace("/var/backups/paxoskv", "."))


def job_of_kubernetes(address):
    manifest = (ROOT / "docs/deploy/kubernetes.yaml").read_text()
    job = re.search(r"cd /backups\n(.*?) env:", manifest, re.DOTALL)[1]
    return f"export PAXOSKV_CLUSTER={address}\n{job}"


@pytest.mark.processes
@pytest.mark.parametrize("job", [job_of_the_manual, job_of_kubernetes])
def test_the_nightly_job_makes_room_on_a_full_disk(tmp_path, paxoskv_cluster, job):
    addresses = paxoskv_cluster.addresses
    command("put", "config", "1", cluster=addresses)
    run(job(addresses[0]), tmp_path)  # the first night has nothing to prune
    (first,) = tmp_path.iterdir()
    older, old = first.rename(tmp_path / "older.backup"), tmp_path / "old.backup"
    assert command("backup", str(old), cluster=addresses).code == 0
    (incomplete := tmp_path / "old.backup.incomplete-1").write_bytes(older.read_bytes())
    (second := tmp_path / "old.backup.new-1").write_bytes(older.read_bytes())
    for time, file in enumerate([incomplete, second, older, old]):
        os.utime(file, (time, time))
    shown = run(FULL_UNTIL_PRUNED + job(addresses[0]), tmp_path)
    assert "keep old.backup" in shown, "the last backup stays until there is a new one"
    (kept,) = tmp_path.iterdir()
    assert kept not in (incomplete, second, older, old)


@pytest.mark.slow
@pytest.mark.parametrize("is_wiped", [False, True])
def test_the_nightly_job_deletes_only_what_it_supersedes(tmp_path, paxoskv_cluster, is_wiped):
    addresses = paxoskv_cluster.addresses
    with sync.open_kv(addresses, timeout=60) as kv:
        kv.put("config", 1)
        for name in "old", "recent":
            assert command("backup", f"{tmp_path}/{name}.backup", cluster=addresses).code == 0
        if is_wiped:
            kv.delete("config")
            kv.put(f"{TOKENS}web", "rights")
            kv.put("heartbeat", 1, ttl=600)
    (tmp_path / "other cluster.backup").write_bytes(make([("config", 0, b"\x01")]))
    (tmp_path / "unreadable.backup").write_bytes(b"paxoskv backup, format 2\n")
    before = {*tmp_path.iterdir()}
    for file in before - {tmp_path / "recent.backup"}:
        os.utime(file, (0, 0))
    run(job_of_the_manual(addresses[0]), tmp_path)
    assert before - {*tmp_path.iterdir()} == (set() if is_wiped else {tmp_path / "old.backup"})
