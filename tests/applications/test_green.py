"""Under monkey patching, a client works, or its error names the library and the way out."""

from __future__ import annotations

import subprocess
import sys

import pytest

from paxoskv import sync
from tests.tiers import sample

GEVENT = "import gevent.monkey; gevent.monkey.patch_all({})"
EVENTLET = "import eventlet; eventlet.monkey_patch({})"
IMPORT = "import asyncio, os, sys, tooz.coordination; from paxoskv import aio, sync"
USES = {
    "open_kv": "with sync.open_kv(sys.argv[1:]) as kv: kv.put('a', 1)",
    "connect": "sync.connect(sys.argv[1:]).put('a', 1)",
    "aio": "asyncio.run(aio.connect(sys.argv[1:]).put('a', 1))",
    "cluster": "with sync.open_local_cluster(): pass",
    "tooz": "tooz.coordination.get_coordinator('paxoskv://' + sys.argv[1], b'me').start()",
}


def run(cluster: sync.LocalCluster, *lines: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "ignore", "-c", "\n".join(lines), *cluster.addresses]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def assert_refused(done: subprocess.CompletedProcess[str], patch: str) -> None:
    library = "gevent" if "gevent" in patch else "eventlet"
    assert f"RuntimeError: paxoskv cannot run in a process that {library} has" in done.stderr
    assert "-k gthread" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    "library", sample([GEVENT, EVENTLET], [GEVENT], rest="release"), ids=["gevent", "eventlet"]
)
def test_each_way_in_refuses(paxoskv_cluster: sync.LocalCluster, library: str, use: str) -> None:
    assert_refused(run(paxoskv_cluster, library.format(""), IMPORT, USES[use]), library)


@pytest.mark.parametrize(
    "lines",
    [
        (IMPORT, GEVENT.format("")),
        (IMPORT, GEVENT.format("select=False")),
        (IMPORT, GEVENT.format("thread=False")),
        (GEVENT.format("thread=False, select=False"), IMPORT),  # the queue
        (IMPORT, EVENTLET.format("")),
        (IMPORT, EVENTLET.format("select=False")),
        (IMPORT, EVENTLET.format("thread=False")),
    ],
)
def test_late_or_partial_patching_is_refused(
    paxoskv_cluster: sync.LocalCluster, lines: tuple[str, str]
) -> None:
    assert_refused(run(paxoskv_cluster, *lines, USES["open_kv"]), "".join(lines))


@pytest.mark.parametrize("library", [GEVENT, EVENTLET], ids=["gevent", "eventlet"])
def test_patching_between_connect_and_the_first_call_is_refused(
    paxoskv_cluster: sync.LocalCluster, library: str
) -> None:
    lines = IMPORT, "kv = sync.connect(sys.argv[1:])", library.format(""), "kv.get('a')"
    assert_refused(run(paxoskv_cluster, *lines), library)


@pytest.mark.parametrize(
    "patch",
    [
        "import gevent.monkey, eventlet",
        GEVENT.format("thread=False, select=False, queue=False"),
        EVENTLET.format("socket=True"),
    ],
)
def test_harmless_patching_is_allowed(paxoskv_cluster: sync.LocalCluster, patch: str) -> None:
    done = run(paxoskv_cluster, patch, IMPORT, USES["open_kv"])
    assert done.returncode == 0, done.stderr
