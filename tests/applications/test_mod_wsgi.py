"""The examples under Apache's mod_wsgi, which replaces ``signal.signal`` and embeds Python."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
async def apache(site: Deployment, module: str, mode: str, build: str) -> AsyncIterator[None]:
    """Serve a module for the block, and see that Apache then stops without an error."""
    if not BUILDS[build]:
        pytest.skip(f"the {build} build of mod_wsgi is not installed for this Python")
    lines = [f"LoadModule wsgi_module {BUILDS[build][0]}"]
    lines += [f"Listen {site.address}", f"WSGIScriptAlias / {site.folder / module}", MODES[mode]]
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
    async with apache(site, "web.py", mode, build):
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

    async with apache(site, "shop.py", "daemon", "newest"):
        assert await design() == "old"
        await site.kv.put("flags/new-checkout", True)
        with trio.fail_after(60):
            while await design() != "new":
                pass
