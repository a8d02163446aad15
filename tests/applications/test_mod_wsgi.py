"""The examples under Apache's mod_wsgi, which replaces ``signal.signal`` and embeds Python."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from paxoskv._base.tasks import map_concurrently
from tests.programs import running
from tests.support.waiting import eventually

from .deployment import Deployment, deploy, in_namespace, stop

MODULES = Path("/usr/lib/apache2/modules")
PACKAGES = sysconfig.get_path("purelib")
BUILDS = {
    # It embeds Debian's Python, which loads this environment's packages only in the same version.
    "Debian": [*MODULES.glob(f"mod_wsgi.so-{sysconfig.get_python_version()}")],
    "newest": [*Path(PACKAGES).glob("mod_wsgi/server/mod_wsgi-*.so")],
}

# Apache refuses to serve as root. Its user still needs root's files, such as this environment.
AS_NOBODY = [
    *("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
]

CONFIG = f"""
LoadModule mpm_event_module {MODULES}/mod_mpm_event.so
LoadModule authz_core_module {MODULES}/mod_authz_core.so
ServerName localhost
ErrorLog log
PidFile apache.pid
StartServers 1
WSGICallableObject app
WSGISocketPrefix wsgi
"""

# Debian's build runs exit handlers only in an interpreter that was created before any request.
PRELOAD = "WSGIImportScript /dev/null process-group=site application-group=site"
DAEMON = f"WSGIDaemonProcess site processes=2 home=/ python-path={PACKAGES}\nWSGIProcessGroup site"
MODES = {
    "embedded": f"WSGIPythonPath {PACKAGES}",
    "daemon": f"{DAEMON}\nWSGIApplicationGroup site\n{PRELOAD}",
    "main interpreter": f"{DAEMON}\nWSGIApplicationGroup %{{GLOBAL}}",
}
ONE_DAEMON = DAEMON.replace("processes=2", "processes=1 shutdown-timeout=30")

LOCKS = """
import asyncio

@app.post("/sync")
def count():
    with kv.lock("counting"):
        return {"count": kv.put("count", kv.get("count").val + 1).val}

aio = paxoskv.aio.connect()

@app.post("/aio")
def count_in_loop():
    async def main():
        async with aio.lock("counting"):
            return {"count": (await aio.put("count", (await aio.get("count")).val + 1)).val}

    return asyncio.run(main())
"""


AT_EXIT = """
import atexit

atexit.register(kv.put, "exited", True)
"""


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deploy(tmp_path) as deployment:
        yield deployment


@asynccontextmanager
async def apache(site: Deployment, module: str, config: str, build: str) -> AsyncIterator[None]:
    """Serve a module for the block, and see that Apache then stops without an error."""
    if not BUILDS[build]:
        pytest.skip(f"the {build} build of mod_wsgi is not installed for this Python")
    lines = [f"LoadModule wsgi_module {BUILDS[build][0]}"]
    lines += [f"Listen {site.address}", f"WSGIScriptAlias / {site.folder / module}", config]
    (site.folder / "apache.conf").write_text(CONFIG + "\n".join(lines))
    command = ["/usr/sbin/apache2", "-d", str(site.folder), "-f", "apache.conf", "-DFOREGROUND"]
    command = [*AS_NOBODY, *command] if os.geteuid() == 0 else command
    env = {**site.env, "PATH": os.defpath}  # the embedded Python must find its own library
    async with running(command, site.folder / "log", cwd=site.folder, env=env) as server:
        await eventually(lambda: "resuming normal operations" in site.log, 0.05)
        yield
        assert await stop(server) == 0
    assert "Traceback" not in site.log
    assert "exit signal" not in site.log


@pytest.mark.parametrize(
    ("mode", "build"),
    [
        *[(mode, "newest") for mode in MODES],
        ("daemon", "Debian"),
        pytest.param("embedded", "Debian", marks=pytest.mark.release),
        pytest.param("main interpreter", "Debian", marks=pytest.mark.release),
    ],
)
async def test_calls_and_locks_work(site: Deployment, mode: str, build: str) -> None:
    outlives_handlers = mode == "main interpreter" or (build, mode) == ("Debian", "daemon")
    with (site.folder / "web.py").open("a") as file:
        file.write(in_namespace(LOCKS + (AT_EXIT if outlives_handlers else "")))
    await site.kv.put("count", 0)
    post = partial(site.request, "POST")
    async with apache(site, "web.py", MODES[mode], build):
        assert await post("/tickets") == (200, {"ticket": 1})
        await site.acceptors[0].kill()
        answers = await map_concurrently(post, ["/sync", "/aio"] * 10)
        assert [status for status, _ in answers] == [200] * 20
        assert sorted(body["count"] for _, body in answers) == [*range(1, 21)]
    assert bool(await site.kv.get("exited")) == outlives_handlers


async def test_flags_are_followed(site: Deployment) -> None:
    async def design() -> str:
        status, body = await site.request("GET", "/checkout")
        assert status == 200
        return body["design"]

    async with apache(site, "shop.py", MODES["daemon"], "newest"):
        assert await design() == "old"
        await site.kv.put("flags/new-checkout", True)
        with trio.fail_after(60):
            while await design() != "new":
                pass


SLOW_REQUEST = """
import pathlib, time, mod_wsgi, paxoskv.sync

kv = paxoskv.sync.connect()
folder = pathlib.Path(__file__).parent

def on_stop(*_, **__):
    if (folder / "used").exists():
        kv.put("stopped", True)
    (folder / "stopping").touch()

def pay():
    (folder / "begun").touch()
    while not (folder / "stopping").exists():
        time.sleep(0.01)
    time.sleep(0.5)
    with kv.lock("paying", ttl=600):
        kv.put("order", "paid")

def app(environ, start_response):
    if environ["PATH_INFO"] == "/use":
        kv.get("order")
        (folder / "used").touch()
    elif environ["PATH_INFO"] == "/pay":
        mod_wsgi.subscribe_shutdown(on_stop)
        pay()
    start_response("200 OK", [])
    return [b"true"]
"""


@pytest.mark.parametrize(
    ("first", "build"), [("/use", "newest"), ("/", "newest"), ("/use", "Debian")]
)
async def test_a_deploy_lets_running_requests_finish(
    site: Deployment, first: str, build: str
) -> None:
    async def pay() -> None:
        assert await site.request("POST", "/pay") == (200, True)

    (script := site.folder / "pay.py").write_text(in_namespace(SLOW_REQUEST))
    async with apache(site, script.name, ONE_DAEMON, build), trio.open_nursery() as nursery:
        assert await site.request("GET", first) == (200, True)
        nursery.start_soon(pay)
        await eventually((site.folder / "begun").exists, 0.05)
        os.utime(script, (0, 0))
        assert await site.request("GET", "/") == (200, True)  # this restarts the daemon
    assert (await site.kv.get("order")).val == "paid"
    assert await site.kv.contenders("paying") == []
    assert bool(await site.kv.get("stopped")) == (first == "/use")


STUCK_REQUEST = """
import time, paxoskv.sync

kv = paxoskv.sync.connect()

def stuck_here():
    kv.add("requests")
    time.sleep(60)

def app(environ, start_response):
    stuck_here()
"""


async def test_a_request_that_times_out_has_its_stack_logged(site: Deployment) -> None:
    async def request() -> None:
        with suppress(Exception):  # Apache's error page is no JSON
            await site.request("GET", "/")

    limits = "processes=1 threads=1 request-timeout=1 interrupt-timeout=0 shutdown-timeout=2"
    config = DAEMON.replace("processes=2", f"{limits} graceful-timeout=0") + "\nLogLevel info"
    (script := site.folder / "stuck.py").write_text(in_namespace(STUCK_REQUEST))
    async with apache(site, script.name, config, "newest"):
        await request()
    assert "in stuck_here" in site.log


TWO_REQUESTS = """
import threading, mod_wsgi, paxoskv.sync, trio

kv = paxoskv.sync.connect()
stopping, both = threading.Event(), threading.Barrier(2)
mod_wsgi.subscribe_shutdown(lambda *_, **__: threading.Timer(0.3, finish).start())

def finish():
    mod_wsgi.subscribe_events(stay_listed)  # after the client's own callback
    stopping.set()

def stay_listed(name, **_):
    if name == "request_finished":
        both.wait()
        try:
            kv.add("ended")
        except (trio.ClosedResourceError, SystemExit):  # the latter in a daemon thread
            pass

def app(environ, start_response):
    if environ["PATH_INFO"] == "/wait":
        kv.add("begun")
        stopping.wait()
        kv.add("ended")
    start_response("200 OK", [])
    return [b"true"]
"""


async def test_the_clients_close_if_the_last_requests_finish_together(site: Deployment) -> None:
    (script := site.folder / "two.py").write_text(in_namespace(TWO_REQUESTS))
    async with apache(site, script.name, ONE_DAEMON, "newest"), trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(site.request, "GET", "/wait")
        async for entry in site.kv.watch("begun"):
            if entry.val == 2:
                break
        os.utime(script, (0, 0))
        assert await site.request("GET", "/") == (200, True)
    assert (await site.kv.get("ended")).val == 2
