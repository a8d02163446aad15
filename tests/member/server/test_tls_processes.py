"""Acceptors as processes with TLS: crashes, clients that leave, and certificates that change."""

from __future__ import annotations

import os
import signal
import ssl
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from bench.harness.certificates import Files, certify, install, make_ca
from bench.harness.cluster import PAXOSKV, Acceptor, acceptor_processes, free_addresses
from paxoskv import KV, ProtocolError
from paxoskv.net.tls import client_context
from tests.conftest import needs_openssl
from tests.support.waiting import eventually
from tests.tools.cli.shell import command

from .steps import TIMEOUT, client, log

pytestmark = [needs_openssl, pytest.mark.processes]


@pytest.fixture
def member(tmp_path: Path) -> Files:
    return certify(make_ca(tmp_path, "ca"), "member")


async def hang_up(acceptor: Acceptor, says: str) -> None:
    """Send SIGHUP, and wait until the acceptor says something once more."""
    before = log(acceptor).count(says)
    acceptor.signal(signal.SIGHUP)
    await eventually(lambda: log(acceptor).count(says) > before)


def check_unharmed(acceptors: list[Acceptor]) -> None:
    for each in acceptors:
        assert each.process.poll() is None, log(each)
        assert "Traceback" not in log(each)


async def until_expired(kv: KV, prefix: str) -> None:
    while [entry async for entry in kv.scan(prefix)]:  # noqa: ASYNC110
        await trio.sleep(0.05)


@asynccontextmanager
async def busy(
    acceptors: list[Acceptor], context: ssl.SSLContext, clients: int
) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Let clients write values that expire. Yields what waits until each has written some more."""
    written = [0] * clients

    async def write(number: int) -> None:
        async with client(acceptors, context) as kv:
            while True:
                await kv.put(f"brief/{number}/{written[number]}", number, ttl=0.5)
                written[number] += 1

    async def progress() -> None:
        goal = max(written) + 10
        with trio.fail_after(TIMEOUT):
            while min(written) < goal:  # noqa: ASYNC110
                await trio.sleep(0.01)

    async with trio.open_nursery() as nursery:
        for number in range(clients):
            nursery.start_soon(write, number)
        await progress()
        yield progress
        nursery.cancel_scope.cancel()


def crash(acceptor: Acceptor) -> None:
    """Kill an acceptor while the clients stand still, so that they all notice it at once.

    It reads their requests first: with unread data, connections would be reset instead of ended.
    """
    time.sleep(0.2)
    acceptor.signal(signal.SIGKILL)
    os.waitpid(acceptor.process.pid, 0)


@pytest.mark.slow
async def test_kill_9_of_one_acceptor_ends_nothing_else(
    member: Files, caplog: pytest.LogCaptureFixture
) -> None:
    context = client_context(*member)
    crashed = trio.Event()

    async def call_after_the_crash(passes: int, task_status: trio.TaskStatus[None]) -> None:
        async with client(acceptors, context) as kv:
            await kv.get("foo")
            task_status.started()
            await crashed.wait()
            for _ in range(passes):  # so that some send just after they have read the end
                await trio.lowlevel.checkpoint()
            assert await kv.get("foo") is None

    async with (
        acceptor_processes(3, *member.options) as acceptors,
        client(acceptors, context) as kv,
    ):
        async with busy(acceptors, context, 2) as progress, trio.open_nursery() as nursery:
            for number in range(16):
                await nursery.start(call_after_the_crash, number % 4)
            await kv.put("first", 0, ttl=0.5)
            await until_expired(kv, "first")  # from now on, acceptors are busy with expiry
            crashed.set()
            await trio.lowlevel.checkpoint()
            crash(acceptors[2])
            await progress()
        await until_expired(kv, "brief/")
        check_unharmed(acceptors[:2])
    assert not [each for each in caplog.records if each.exc_info], "a connection met a bug"


@pytest.mark.slow
async def test_watchers_that_close_while_their_key_is_written(member: Files) -> None:
    """One acceptor is late, and then finds the commit and the closed connections all at once."""
    context = client_context(*member)

    async def watch(key: str, task_status: trio.TaskStatus[None]) -> None:
        async with client(acceptors, context) as kv:
            await kv.get(key)
            task_status.started()
            assert (await anext(kv.watch(key))).val == "news"

    async with acceptor_processes(3, "--memory", *member.options) as acceptors:
        late = acceptors[2]
        for number in range(5):
            async with client(acceptors, context) as kv, trio.open_nursery() as nursery:
                await kv.get("connected")
                for _ in range(8):
                    await nursery.start(watch, f"key {number}")
                await trio.sleep(0.3)  # so that their watches have reached all acceptors
                await kv.set(f"key {number}", 0, "news")
                late.signal(signal.SIGSTOP)  # it has voted, and does not know the outcome yet
            late.signal(signal.SIGCONT)
        async with client(acceptors, context) as kv:
            await kv.put("last", 0, ttl=0.5)
            await until_expired(kv, "last")
        check_unharmed(acceptors)


@pytest.mark.slow
async def test_the_ca_is_replaced_without_downtime(member: Files, tmp_path: Path) -> None:
    """These are the steps in docs/security.md."""
    old, new = member, certify(make_ca(tmp_path, "new-ca"), "new")
    live = install(tmp_path / "live", old)
    context, left_behind = client_context(*old), client_context(*old)
    left_behind.load_verify_locations(new.ca)

    async def step(*files: Files) -> None:
        install(live.ca.parent, *files)
        for each in acceptors:
            await hang_up(each, "read the certificates again")
            await progress()

    async with (
        acceptor_processes(3, "--memory", *live.options) as acceptors,
        client(acceptors, context) as kv,
        client(acceptors, left_behind) as outsider,
    ):
        news = kv.watch("news")
        async with busy(acceptors, context, 2) as progress, kv.lock("lock", ttl=TIMEOUT):
            context.load_verify_locations(new.ca)
            await step(old, new)
            context.load_cert_chain(new.cert, new.key)
            await step(new, old)
            await outsider.put("news", "before")
            assert (await anext(news)).val == "before"
            assert not any("a CA was removed" in log(each) for each in acceptors)
            await step(new)
        with pytest.raises(ProtocolError, match="refuses our certificate"):
            await outsider.get("news")
        await kv.put("news", "after")
        assert (await anext(news)).val == "after"
        await until_expired(kv, "brief/")  # so the members reach each other, too
        check_unharmed(acceptors)


async def test_an_expired_certificate_is_not_swapped_in(tmp_path: Path) -> None:
    ca = make_ca(tmp_path, "ca")
    ending = certify(ca, "ending", days=(-360, 5))
    live = install(tmp_path / "live", ending)
    async with acceptor_processes(1, "--memory", *live.options) as acceptors:
        await eventually(lambda: "'ending' in" in log(acceptors[0]))
        install(live.ca.parent, certify(ca, "expired", days=(-2, -1)))
        await hang_up(acceptors[0], "'ending' in")
        assert f"are those from before: {live.cert} has expired" in log(acceptors[0])
        async with client(acceptors, client_context(*ending)) as kv:
            assert await kv.get("foo") is None


def test_the_certificate_must_name_the_address_and_not_where_it_listens(
    member: Files, tmp_path: Path
) -> None:
    assert command("init", str(tmp_path / "demo"), "localhost:3331").code == 0
    directory, listen = tmp_path / "demo/1", str(*free_addresses(1))
    before = sorted(directory.iterdir())
    serve = [*PAXOSKV, "serve", str(directory), "--memory", "--listen", listen, *member.options]
    done = subprocess.run(serve, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 2
    assert "member.pem is not valid for localhost" in done.stderr
    assert sorted(directory.iterdir()) == before, "it is not marked as served"


async def test_without_tls_an_acceptor_survives_sighup(
    member: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PAXOSKV_CA", str(member.ca))  # the harness must not pass it on
    async with acceptor_processes(1, "--memory") as (acceptor,):
        await hang_up(acceptor, "ignores SIGHUP")
        assert await acceptor.end() == 0
