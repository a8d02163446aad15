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
from tests.tiers import sample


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


def run_suite(folder, suite: str, shell: dict[str, str], passes: int) -> None:
    (folder / "test_app.py").write_text(suite)
    bare = {name: value for name, value in os.environ.items() if not name.startswith("PAXOSKV_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=folder,
        env=bare | shell,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, f"{passes} passed" in done.stdout) == (0, True), done.stdout


@pytest.mark.processes
def test_only_a_test_without_the_environment_reaches_the_shell(paxoskv_cluster, tmp_path):
    shell = {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses), "PAXOSKV_CLIENT_CA": "kept"}
    run_suite(tmp_path, SUITE, shell, 5)
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert [entry.key for entry in kv.scan()] == ["wanted"]


SUITE_WITH_EARLY_CLIENTS = """
import asyncio, os, time, paxoskv, pytest, trio

ADDRESSES = os.environ["PAXOSKV_CLUSTER"].split(",")
kv, aio = paxoskv.sync.connect(timeout=30), paxoskv.aio.connect(timeout=30)
view, lock, mirror = kv.namespaced("a/"), kv.lock("lock"), kv.mirror("")

async def on_trio(function):
    async with paxoskv.open_kv(ADDRESSES[1:], timeout=30) as kv:
        await function(kv)

async def enter(block):
    async with block:
        pass

def refuses(function, *args):
    with pytest.raises(RuntimeError, match="import its module afresh"):
        function(*args)

@pytest.fixture(scope="session")
def held():
    with kv.lock("held", ttl=3) as held:
        yield held

@pytest.fixture(scope="class")
def clean():
    refuses(kv.delete, "before")
    yield
    refuses(kv.delete, "before")

def test_before(held):
    kv.put("before", 1)
    assert kv.get("before").val == 1

class TestProtected:
    def test_calls(self, clean, paxoskv_environment):
        refuses(kv.get, "before")
        refuses(kv.delete_prefix, "b")
        refuses(view.put, "view", 1)
        refuses(lock(int))
        refuses(lambda: [*kv.scan()])
        refuses(mirror.get, "before")
        refuses(asyncio.run, aio.put("aio", 1))
        refuses(trio.run, on_trio, lambda kv: kv.put("trio", 1))
        refuses(trio.run, on_trio, lambda kv: kv.add("trio"))
        refuses(trio.run, on_trio, lambda kv: kv.delete_prefix("b"))
        refuses(trio.run, on_trio, lambda kv: enter(kv.keep("trio", 1)))
        time.sleep(1.5)  # the lock is renewed meanwhile

def test_requested_late(request):
    request.getfixturevalue("paxoskv_environment")
    refuses(kv.put, "late", 1)

def test_after(held):
    kv.put("after", 1)
    while "after" not in mirror:
        mirror.wait(0.1)
    assert not held.lost
"""


@pytest.mark.processes
def test_a_client_from_before_the_test_cannot_reach_the_shell(paxoskv_cluster, tmp_path):
    shell = {"PAXOSKV_CLUSTER": ",".join(paxoskv_cluster.addresses)}
    run_suite(tmp_path, SUITE_WITH_EARLY_CLIENTS, shell, 4)
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert [entry.key for entry in kv.scan()] == ["after", "before"]


SUITE_WITH_DEFAULTS = """
import os, paxoskv, pytest

def start_app():
    os.environ.setdefault("PAXOSKV_CLUSTER", os.environ["REAL"])  # as from a file .env
    with paxoskv.sync.open_kv() as kv:
        kv.put("seed", 1)

@pytest.fixture(scope="class")
def app():
    start_app()
    yield
    start_app()

@pytest.fixture(scope="class")
def own():
    os.environ["PAXOSKV_CLUSTER"] = "127.0.0.1:1"
    yield
    del os.environ["PAXOSKV_CLUSTER"]

@pytest.fixture(scope="class")
def removed():
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PAXOSKV_CLUSTER")
        yield

@pytest.fixture(scope="class")
def wide_settings(removed):
    return os.environ.get("PAXOSKV_CLUSTER")

@pytest.fixture
def settings():
    return os.environ.get("PAXOSKV_CLUSTER")

@pytest.fixture(scope="class")
def nested_settings(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PAXOSKV_CLUSTER")
        return request.getfixturevalue("inner_settings")

@pytest.fixture(scope="class")
def inner_settings():
    return os.environ.get("PAXOSKV_CLUSTER")

class TestFirst:
    def test_app(self, app):
        start_app()

class TestRemoved:
    def test_by_a_wide_fixture(self, wide_settings):
        assert wide_settings is None

class TestRemovedMeanwhile:
    def test_by_a_running_fixture(self, nested_settings):
        assert nested_settings is None

def test_removed_by_the_test(monkeypatch, request):
    monkeypatch.delenv("PAXOSKV_CLUSTER")
    assert request.getfixturevalue("settings") is None

class TestAfterRemovals:
    def test_app(self, app):
        pass

class TestOwnCluster:
    def test_own(self, own):
        pass

class TestAfterOwnCluster:
    def test_app(self, app):
        pass
"""


@pytest.mark.processes
@pytest.mark.parametrize("variable", sample(["named", "empty", "unset"], ["named"]))
def test_a_suite_passes_in_any_shell_and_reaches_no_real_cluster(
    paxoskv_cluster, tmp_path, variable
):
    real = ",".join(paxoskv_cluster.addresses)
    shell = {"named": {"PAXOSKV_CLUSTER": real}, "empty": {"PAXOSKV_CLUSTER": ""}, "unset": {}}
    (tmp_path / "pytest.ini").write_text("[pytest]\nusefixtures = paxoskv_environment\n")
    run_suite(tmp_path, SUITE_WITH_DEFAULTS, shell[variable] | {"REAL": real}, 7)
    with sync.open_kv(paxoskv_cluster.addresses) as kv:
        assert not [*kv.scan()]


SUITE_THAT_LOOKS_FOR_LEAKS = """
import os, threading

def test_with(paxoskv_environment):
    pass

def test_no_thread_is_left():
    assert threading.active_count() == 1

def test_with_an_early_fixture(tmp_path_factory, paxoskv_environment):
    pass

def test_no_variable_is_left():
    assert "PAXOSKV_CLUSTER" not in os.environ
"""


@pytest.mark.processes
def test_later_tests_notice_nothing_of_the_environment(tmp_path):
    run_suite(tmp_path, SUITE_THAT_LOOKS_FOR_LEAKS, {}, 4)


SUITE_WITH_SHARED_FIXTURES = """
import os, paxoskv, pytest

@pytest.fixture(scope="session", autouse=True)
def some_cluster():
    if "PAXOSKV_CLUSTER" in os.environ:
        yield
        return
    with paxoskv.sync.open_local_cluster() as cluster:
        os.environ["PAXOSKV_CLUSTER"] = ",".join(cluster.addresses)
        yield

def test_with(paxoskv_environment):
    pass

def test_without():
    with paxoskv.sync.open_kv() as kv:
        kv.put("a", 1)
"""

SUITE_THAT_NAMES_A_CLUSTER = """
import os, pytest

@pytest.fixture(scope="session")
def staging():
    os.environ["PAXOSKV_CLUSTER"] = "127.0.0.1:1"

def test_with(staging, paxoskv_environment):
    pass

def test_without():
    assert os.environ["PAXOSKV_CA"] == "ca.pem"
"""


@pytest.mark.processes
def test_a_fixture_that_serves_other_tests_too_sees_that_the_shell_names_no_cluster(tmp_path):
    run_suite(tmp_path, SUITE_WITH_SHARED_FIXTURES, {}, 2)


@pytest.mark.processes
def test_the_shell_may_have_the_certificates_for_the_cluster_of_a_fixture(tmp_path):
    run_suite(tmp_path, SUITE_THAT_NAMES_A_CLUSTER, {"PAXOSKV_CA": "ca.pem"}, 2)


def test_it_loads_nothing_for_those_who_do_not_use_it() -> None:
    script = "import paxoskv.pytest_plugin, sys; print({'trio', 'asyncio'} & {*sys.modules})"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert done.stdout == b"set()\n"
