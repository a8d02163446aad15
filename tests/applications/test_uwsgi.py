"""The examples under uWSGI, which by default forks its workers without telling Python."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest
import trio

from paxoskv._base.tasks import map_concurrently
from tests.programs import running
from tests.support.waiting import eventually

from .deployment import Deployment, deploy

WORKERS = 3

# A request ends only when each worker has one, so a worker that hangs is noticed.
ROLL_CALL = f"""
import glob, os, pathlib, time

@app.before_request
def wait_for_all_workers():
    name = flask.request.args["roll"]
    pathlib.Path(f"{{name}}.{{os.getpid()}}").touch()
    while len(glob.glob(f"{{name}}.*")) < {WORKERS}:
        time.sleep(0.01)
"""


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deploy(tmp_path) as deployment:
        yield deployment


def uwsgi(site: Deployment, module: str, options: str) -> AbstractAsyncContextManager[trio.Process]:
    with (site.folder / module).open("a") as file:
        file.write(ROLL_CALL)
    command = [sys.executable, "-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"]
    command += ["--http-socket", str(site.address), "--processes", str(WORKERS), *options.split()]
    command += ["--wsgi-file", module, "--callable", "app", "--need-app"]
    return running(command, site.folder / "log", cwd=site.folder, env=site.env)


async def ask_all(site: Deployment, method: str, path: str, field: str) -> set[object]:
    """Return a field of each worker's answer."""
    await eventually(lambda: f"worker {WORKERS}" in site.log)
    paths = [f"{path}?roll={uuid4()}"] * WORKERS
    return {body[field] for _, body in await map_concurrently(partial(site.request, method), paths)}


@pytest.mark.parametrize("options", ["--master", "--master --lazy-apps", ""])
async def test_flags_reach_every_worker(site: Deployment, options: str) -> None:
    async with uwsgi(site, "shop.py", options):
        assert await ask_all(site, "GET", "/checkout", "design") == {"old"}
        await site.kv.put("flags/new-checkout", True)
        with trio.fail_after(60):
            while await ask_all(site, "GET", "/checkout", "design") != {"new"}:
                pass
    assert "RuntimeWarning" not in site.log


WARN_SOON = "from paxoskv.client.features import local_copy; local_copy.WARNING_AGE = 0.1"
HOOK = "import os, uwsgi\ndef hook(): os.write(2, b'the hook ran')"
ASSIGN = "uwsgi.post_fork_hook = hook"
DECORATE = "import uwsgidecorators; uwsgidecorators.postfork(hook)"
CHAIN = "earlier = uwsgi.post_fork_hook; uwsgi.post_fork_hook = lambda: (earlier(), hook())"
RAISE = "uwsgi.post_fork_hook = lambda: (hook(), 1 / 0)"


@pytest.mark.parametrize(
    ("options", "before", "after"),
    [
        pytest.param("--master", "", "", id="no hook"),
        pytest.param("--master", DECORATE, "", id="decorated before", marks=pytest.mark.release),
        pytest.param("--master", ASSIGN, CHAIN, id="chained", marks=pytest.mark.release),
        pytest.param("--master", "", DECORATE, id="decorated after"),
        pytest.param("--master", RAISE, "", id="raising", marks=pytest.mark.release),
        pytest.param(
            "", "", ASSIGN, id="assigned after, without a master", marks=pytest.mark.release
        ),
    ],
)
async def test_an_idle_worker_follows_the_flags_and_runs_the_applications_hooks(
    site: Deployment, options: str, before: str, after: str
) -> None:
    module = site.folder / "shop.py"
    module.write_text("\n".join([WARN_SOON, HOOK, before, module.read_text(), after]))
    for acceptor in site.acceptors:
        await acceptor.kill()
    async with uwsgi(site, "shop.py", options):
        await eventually(lambda: site.log.count("is not up to date") == WORKERS, 0.05)
    assert site.log.count("the hook ran") == WORKERS * (bool(before) + bool(after))


@pytest.mark.parametrize("options", ["--master", ""])
async def test_a_call_at_import_warns(site: Deployment, options: str) -> None:
    async with uwsgi(site, "web.py", options):
        await eventually(lambda: "--lazy-apps or --py-call-uwsgi-fork-hooks" in site.log, 0.05)


@pytest.mark.parametrize("option", ["--lazy-apps", "--py-call-uwsgi-fork-hooks"])
async def test_the_advice_helps(site: Deployment, option: str) -> None:
    async with uwsgi(site, "web.py", f"--master {option}"):
        assert await ask_all(site, "POST", "/tickets", "ticket") == {1, 2, 3}
    assert "RuntimeWarning" not in site.log
