"""`paxoskv serve --metrics` as a process, and what it tells a service manager."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from bench.harness.certificates import DAY, certify, install, make_ca
from bench.harness.cluster import acceptor_processes, free_addresses, start_acceptor
from paxoskv.member.storage.creation import init_cluster
from paxoskv.status import cluster_status
from paxoskv.tools.cli._systemd import ServiceManager
from tests.conftest import needs_openssl

from .scraping import endpoint, get, until

EXPIRY = "certificate_expiry_timestamp_seconds"


def loopback() -> str:
    """Return the loopback address of IPv6, or that of IPv4 on a machine without IPv6."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return "127.0.0.1"
    return "[::1]"


async def manager_at(address: str, monkeypatch: pytest.MonkeyPatch) -> trio.socket.SocketType:
    """Return the socket of a service manager, which the environment names from now on."""
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    manager = trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    await manager.bind("\0" + address[1:] if address.startswith("@") else address)
    return manager


@pytest.mark.processes
@needs_openssl
async def test_an_acceptor_with_tls_under_a_service_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = make_ca(tmp_path, "ca", days=(-1, 300))
    live = install(tmp_path / "live", certify(ca, "old", days=(-1, 100)))
    options = "--metrics", f"{loopback()}:0", *live.options
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    with await manager_at("notify", monkeypatch) as manager, trio.fail_after(120):
        async with acceptor_processes(1, *options) as (acceptor,):
            assert await manager.recv(100) == b"READY=1"
            address = endpoint(acceptor)
            assert await get(address, "/livez") == (200, "alive\n")
            await until(address, "/readyz", lambda page: page == (200, "ready\n"))

            before = (await get(address, "/metrics")).samples
            assert before[f"{EXPIRY}:cert"] == pytest.approx(time.time() + 100 * DAY, abs=DAY)
            assert before[f"{EXPIRY}:ca"] == pytest.approx(time.time() + 300 * DAY, abs=DAY)
            install(tmp_path / "live", certify(ca, "new", days=(-1, 200)))
            acceptor.signal(signal.SIGHUP)
            renewed = before[f"{EXPIRY}:cert"] + 99 * DAY
            await until(address, "/metrics", lambda page: page.samples[f"{EXPIRY}:cert"] > renewed)

            async with await trio.open_tcp_stream(*address):  # a silent client delays nothing
                assert await acceptor.end() == 0
            assert await manager.recv(100) == b"STOPPING=1"


@pytest.mark.processes
async def test_a_member_knows_its_readiness_without_metrics() -> None:
    async def until_it_says(reason: str) -> None:
        while (await cluster_status([first.address], 10)).acceptors[0].why_unready != reason:  # noqa: ASYNC110
            await trio.sleep(0.1)

    async with acceptor_processes(2, "--memory") as (first, second):
        with trio.fail_after(60):
            await until_it_says("")
            await second.kill()
            await until_it_says("it reaches 1 of 2 members, and a quorum is 2")


@pytest.mark.heavy
async def test_a_taken_port_is_an_error_that_leaves_the_directory_usable(tmp_path: Path) -> None:
    (directory,) = init_cluster(tmp_path / "cluster", free_addresses(1))
    before = sorted(directory.iterdir())
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = "{}:{}".format(*other.getsockname())
        with pytest.raises(RuntimeError, match=f"cannot listen on {taken}: .* another --metrics"):
            await start_acceptor(directory, "--memory", "--metrics", taken)
    assert sorted(directory.iterdir()) == before


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
@pytest.mark.parametrize("is_watched", [True, False])
async def test_the_watchdog_is_fed_and_no_child_inherits_the_socket(
    is_watched: bool, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "3000000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid() if is_watched else os.getppid()))
    with await manager_at(f"@paxoskv-test-{os.urandom(8).hex()}", monkeypatch) as manager:
        service = ServiceManager()
        assert not {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"} & os.environ.keys()
        with trio.move_on_after(2.5):
            await service.report_ready()
        heard = []
        while manager.is_readable():
            heard.append(await manager.recv(100))
    assert heard == [b"READY=1", *[b"WATCHDOG=1"] * (3 if is_watched else 0)]


async def test_a_manager_that_is_gone_costs_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    service = ServiceManager()
    await service.report_ready()
    await service.report_stopping()
    (warning,) = caplog.messages
    assert "cannot notify NOTIFY_SOCKET" in warning
