"""The pytest plugin, as its users have it. Each test writes the first version of the same key."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest
import trio

import paxoskv
from paxoskv import aio, sync


def test_a_plain_test(paxoskv_cluster: sync.LocalCluster) -> None:
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert kv.put("a", 1).ver == 0


@pytest.mark.real_time
async def test_a_test_on_trio(paxoskv_cluster: sync.LocalCluster) -> None:
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        assert (await kv.put("a", 1)).ver == 0


def test_a_test_in_asyncio(paxoskv_cluster: sync.LocalCluster) -> None:
    async def test() -> None:
        async with aio.open_kv(paxoskv_cluster.addresses) as kv:
            assert (await kv.put("a", 1)).ver == 0

    asyncio.run(test())


@pytest.mark.real_time
async def test_members_stop_and_start(paxoskv_cluster: sync.LocalCluster) -> None:
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        paxoskv_cluster.stop(0)
        await kv.put("a", 1)
    async with paxoskv.open_kv(paxoskv_cluster.addresses, timeout=0.1) as kv:
        paxoskv_cluster.stop(1)
        with pytest.raises(paxoskv.Unavailable):
            await kv.put("a", 2)
        with pytest.raises(RuntimeError, match="does not run"):
            paxoskv_cluster.stop(1)
    paxoskv_cluster.start(0)
    async with paxoskv.open_kv(paxoskv_cluster.addresses) as kv:
        with trio.fail_after(10):
            assert await kv.get("a") is not None


@pytest.fixture
def _production_shell():
    shell = {f"PAXOSKV_{name}": "/nonexistent" for name in ("CA", "CERT", "KEY", "CLIENT_CA")}
    shell["PAXOSKV_CLUSTER"] = "127.0.0.1:1"
    with pytest.MonkeyPatch.context() as patch:
        for name, value in shell.items():
            patch.setenv(name, value)
        yield
        assert shell.items() <= os.environ.items(), "the variables are restored"


@pytest.mark.usefixtures("_production_shell")
def test_the_environment_leads_to_the_cluster_of_the_test(paxoskv_environment, paxoskv_cluster):
    assert "/nonexistent" not in [os.environ[name] for name in os.environ if "PAXOSKV" in name]
    with sync.open_kv() as kv:
        assert sorted(kv.members()) == sorted(paxoskv_cluster.addresses)
    assert paxoskv_environment is paxoskv_cluster


SUITE = """
import os, paxoskv, pytest

def write(key):
    with paxoskv.sync.open_kv() as kv:
        kv.put(key, 1)

@pytest.fixture(scope="session")
def wide(request):
    request.getfixturevalue("tmp_path_factory")
    write("setup")
    yield
    write("teardown")

@pytest.fixture
def early():
    write("early")

@pytest.fixture(scope="class")
def own():
    with paxoskv.sync.open_local_cluster() as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PAXOSKV_CLUSTER", addresses := ",".join(cluster.addresses))
        yield addresses

def test_fixtures(wide, early, paxoskv_environment):
    write("test")

def test_undo(monkeypatch, paxoskv_environment):
    monkeypatch.undo()
    write("undo")
    monkeypatch.setenv("PAXOSKV_CLUSTER", "127.0.0.1:1")

class TestOwnCluster:
    def test_with(self, own, paxoskv_environment):
        assert os.environ["PAXOSKV_CLUSTER"] != own

    def test_without(self, own):
        assert os.environ["PAXOSKV_CLUSTER"] == own

def test_the_shell():
    assert os.environ["PAXOSKV_CLIENT_CA"] == "kept"
    write("wanted")
"""


@pytest.mark.processes
def test_only_a_test_without_the_environment_reaches_the_shell(paxoskv_cluster, tmp_path):
    (tmp_path / "test_app.py").write_text(SUITE)
    shell = {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses), "PAXOSKV_CLIENT_CA": "kept"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path,
        env=os.environ | shell,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "5 passed" in done.stdout) == (0, True), done.stdout
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert [entry.key for entry in kv.scan()] == ["wanted"]


def test_it_loads_nothing_for_those_who_do_not_use_it() -> None:
    script = "import paxoskv.pytest_plugin, sys; print({'trio', 'asyncio'} & {*sys.modules})"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert done.stdout == b"set()\n"
