"""Where an acceptor listens, on machines of all kinds. Only one test opens a real socket."""

from __future__ import annotations

import errno
import os
import socket
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from paxoskv._base.identity import Address
from paxoskv.member.server.listening import closed_at_the_end, listen


class Machine(trio.abc.HostnameResolver):
    """A machine, as far as its addresses are concerned.

    Attributes:
        names: the names that it knows, and their addresses.
        lacks: addresses that it does not have.
        taken: where others listen.
        listening: where it listens, in order.
    """

    def __init__(self) -> None:
        self.names: dict[str, list[str]] = {}
        self.gaps: set[str] = set()
        self.taken: set[tuple[str, int]] = set()
        self.listening: list[tuple[str, int]] = []
        self._free = count(5000)

    async def getaddrinfo(self, host: Any, port: Any, *_: object) -> list[Any]:
        numeric = socket.AI_NUMERICHOST
        found = self.names[host.decode()]
        return [each for text in found for each in socket.getaddrinfo(text, port, flags=numeric)]

    async def getnameinfo(self, *_: object) -> tuple[str, str]:
        raise AssertionError("nobody needs the name of an address")

    async def open_tcp_listeners(self, port: int, *, host: str) -> list[SimpleNamespace]:
        where = host, port or next(self._free)
        problem = errno.EADDRNOTAVAIL if host in self.gaps else errno.EADDRINUSE
        if host in self.gaps or where in self.taken:
            raise OSError(problem, os.strerror(problem))
        self.listening.append(where)
        close = lambda: self.listening.remove(where)  # noqa: E731
        return [SimpleNamespace(socket=SimpleNamespace(getsockname=lambda: where, close=close))]


@pytest.fixture
async def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine()
    trio.socket.set_custom_hostname_resolver(machine)
    monkeypatch.setattr(trio, "open_tcp_listeners", machine.open_tcp_listeners)
    return machine


async def test_a_numeric_address() -> None:
    listeners = await listen(Address("127.0.0.1", 0))
    with closed_at_the_end(listeners):
        (listener,) = listeners
        host, port = listener.socket.getsockname()
        assert host == "127.0.0.1"
        async with await trio.open_tcp_stream(host, port), await listener.accept():
            pass
    assert listener.socket.fileno() == -1


async def test_all_addresses_of_a_name(machine: Machine, caplog: pytest.LogCaptureFixture) -> None:
    machine.names["acceptor-1"] = ["fe80::1%1", "127.0.1.1"]
    await listen(Address("acceptor-1", 7))
    await listen(Address("::", 8))
    await listen(Address("0.0.0.0", 9))
    zone = socket.if_indextoname(1)
    assert machine.listening == [
        (f"fe80::1%{zone}", 7),
        ("127.0.1.1", 7),
        ("::", 8),
        ("0.0.0.0", 8),
        ("0.0.0.0", 9),
    ]
    assert not caplog.messages


async def test_an_address_that_the_machine_lacks(machine: Machine) -> None:
    machine.names["localhost"] = ["::1", "127.0.0.1"]
    machine.gaps |= {"::1"}
    await listen(Address("localhost", 7))
    assert machine.listening == [("127.0.0.1", 7)]
    machine.gaps |= {"127.0.0.1"}
    with pytest.raises(OSError, match="address"):
        await listen(Address("localhost", 7))


async def test_an_address_in_use(machine: Machine) -> None:
    machine.taken |= {("0.0.0.0", 7), ("0.0.0.0", 5000)}
    with pytest.raises(OSError, match="in use"):
        await listen(Address("::", 7))
    assert not machine.listening, "what was opened is closed"
    await listen(Address("::", 0))
    assert machine.listening == [("::", 5001), ("0.0.0.0", 5001)], "a port that is free at both"


@pytest.mark.parametrize(
    ("name", "found", "warned"),
    [
        ("debian", ["127.0.1.1"], True),
        ("debian", ["127.0.1.1", "10.0.0.7"], False),
        ("localhost", ["::1", "127.0.0.1"], False),
        ("127.0.0.1", [], False),
    ],
)
async def test_a_name_that_only_the_machine_itself_reaches(
    machine: Machine, caplog: pytest.LogCaptureFixture, name: str, found: list[str], warned: bool
) -> None:
    machine.names[name] = found
    await listen(Address(name, 7))
    assert ("no other machine can connect: here, debian means 127.0.1.1" in caplog.text) == warned
