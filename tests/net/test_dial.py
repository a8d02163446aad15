"""Connecting to names and addresses. The look-up is replaced: no test asks a name server."""

from __future__ import annotations

import errno
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Final

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from paxoskv._base.identity import Address, parse_address
from paxoskv.limits import CONNECT_TIMEOUT
from paxoskv.net.dial import Dialer
from paxoskv.net.names import LOOK_UP_INTERVAL, why
from paxoskv.net.stream import Stream

from .resolver import Names

LOCAL: Final = "127.0.0.1"


@pytest.fixture
def port() -> Iterator[int]:
    """Listen on a port of 127.0.0.1."""
    with socket.create_server((LOCAL, 0)) as server:
        yield server.getsockname()[1]


async def dial(address: Address) -> Stream:
    """Connect as a new client does."""
    return await Dialer().dial(address)


async def reason(address: Address) -> str:
    """Return why nothing answers at an address."""
    with pytest.raises(OSError) as caught:  # noqa: PT011 - the caller looks at the message
        await dial(address)
    return str(caught.value)


async def looked_up() -> None:
    """Wait until all look-ups have ended, and what waits for them has gone on."""
    await wait_all_tasks_blocked()
    for thread in threading.enumerate():
        if thread.name == "paxoskv look-up":
            thread.join()
    await wait_all_tasks_blocked()


async def test_a_numeric_address_needs_no_look_up(names: Names, port: int) -> None:
    with await dial(Address(LOCAL, port)) as stream:
        assert stream.peer == f"{LOCAL}:{port}"
    assert not names.asked


async def test_all_addresses_of_a_name_are_tried(names: Names, port: int) -> None:
    names.known["both"] = ["::1", LOCAL]
    with await dial(Address("both", port)) as stream:
        assert stream.peer == f"{LOCAL}:{port}"


async def test_a_name_with_letters_beyond_ascii(names: Names, port: int) -> None:
    names.known["xn--strae-oqa.example"] = [LOCAL]
    with await dial(Address("straße.example", port)):
        pass


@pytest.fixture
def silent() -> Iterator[Address]:
    """An address that answers nothing: the queue of its listener is full."""
    with socket.create_server((LOCAL, 0), backlog=1) as server:  # on macOS, 0 means the most
        waiting = [socket.socket() for _ in range(8)]
        for each in waiting:
            each.setblocking(False)
            each.connect_ex(server.getsockname())
        yield Address(*server.getsockname())
        for each in waiting:
            each.close()


async def test_a_silent_address_has_little_time(silent: Address, autojump_clock: MockClock) -> None:
    assert await reason(silent) == f"did not accept a connection within {CONNECT_TIMEOUT} s"
    assert trio.current_time() < 1.5 * CONNECT_TIMEOUT


@pytest.mark.skipif(sys.platform == "darwin", reason="loopback has only one IPv4 address")
async def test_a_silent_address_hardly_delays_the_next_one(
    names: Names, silent: Address, mock_clock: MockClock
) -> None:
    names.known["both"] = [LOCAL, "127.0.0.2"]
    reached = []

    async def reach() -> None:
        with await dial(Address("both", silent.port)) as stream:
            reached.append(stream.peer)

    with socket.create_server(("127.0.0.2", silent.port)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reach)
            await looked_up()
            assert not reached
            mock_clock.jump(CONNECT_TIMEOUT / 2)
    assert reached == [f"127.0.0.2:{silent.port}"]


async def test_many_silent_addresses_of_one_family_do_not_hide_the_other(
    names: Names, silent: Address
) -> None:
    try:
        server = socket.create_server(("::1", silent.port), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6")
    names.known["both"] = [LOCAL] * 9 + ["::1"]
    with server, await dial(Address("both", silent.port)) as stream:
        assert "::1" in stream.peer


async def test_a_look_up_is_never_cancelled_and_serves_the_next_attempt(
    names: Names, port: int, mock_clock: MockClock
) -> None:
    names.known["slow"] = [LOCAL]
    address = Address("slow", port)
    names.answering.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(dial, address)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    reasons = []

    async def fail() -> None:
        reasons.append(await reason(address))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail)
        nursery.start_soon(fail)
        await wait_all_tasks_blocked()
        mock_clock.jump(CONNECT_TIMEOUT)
    assert reasons == [f"the look-up of its name takes longer than {CONNECT_TIMEOUT} s"] * 2
    assert trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
    names.answering.set()
    with await dial(address):
        assert names.asked == ["slow"]
    mock_clock.jump(LOOK_UP_INTERVAL)
    with await dial(address):
        assert names.asked == ["slow"] * 2, "the host may have moved since"


async def test_an_old_result_is_not_used(names: Names, port: int, mock_clock: MockClock) -> None:
    names.known["slow"] = OSError("an old result")
    with trio.move_on_after(0):
        await dial(Address("slow", port))
    await looked_up()
    names.known["slow"] = [LOCAL]
    mock_clock.jump(3600)
    with await dial(Address("slow", port)):
        assert names.asked == ["slow"] * 2


def no_thread(*_: object, **__: object) -> None:
    raise RuntimeError("can't start new thread")


async def test_why_nothing_answers(
    names: Names, nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = parse_address(nobody)
    assert await reason(free) == "connection refused"
    # On macOS, the errors of look-ups have the numbers of other errors.
    names.known["nobody"] = socket.gaierror(errno.ENOEXEC, "Name not known")
    failed = "the look-up of its name failed: name not known"
    assert await reason(free._replace(host="nobody")) == failed
    assert "not valid" in await reason(free._replace(host="ü" * 64))
    monkeypatch.setattr(threading.Thread, "start", no_thread)
    assert "can't start new thread" in await reason(free._replace(host="somebody"))


async def test_a_connection_to_itself_is_none(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "getsockname", socket.socket.getpeername)
    assert await reason(Address(LOCAL, port)) == "nobody listens there"


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OSError(errno.ECONNREFUSED, "Error connecting to X"), "connection refused"),
        (OSError("Nobody listens there"), "nobody listens there"),
        (socket.gaierror(8, "No such name"), "no such name"),
    ],
)
def test_errors_in_words(error: OSError, text: str) -> None:
    assert why(error) == text


@pytest.mark.real_time  # the virtual clock would wait for the thread
async def test_a_look_up_leaves_no_thread_behind(names: Names, port: int) -> None:
    names.known["somebody"] = [LOCAL]
    with await dial(Address("somebody", port)):
        assert not names.thread.is_alive()


async def test_a_connection_that_is_reset_delivers_no_more() -> None:
    with socket.create_server((LOCAL, 0)) as server:
        stream = await dial(Address(*server.getsockname()))
        with server.accept()[0] as accepted, accepted.makefile("rb") as reader:
            while stream.send_now(bytes(100_000)):
                pass
            stream.reset()
            with pytest.raises(ConnectionResetError):
                reader.read()
