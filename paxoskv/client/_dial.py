"""Connecting to an address: the look-up of its host, and then the connection.

Nothing can cancel a look-up. Where a name server is dead, it may take many seconds. So each runs in
a thread of its own, and goes on when nobody waits for it any more: the next attempt uses its
result. There is only one for each name at a time.
"""

from __future__ import annotations

import math
import os
import socket
import threading
from contextlib import suppress
from typing import Any, Final, TypeAlias

import idna
import outcome
import trio

from ..identity import Address
from ..limits import CONNECT_TIMEOUT
from ..wire.stream import Stream

_HEAD_START: Final = 0.25
"""For this long, an address of a host is tried alone. Then the next one is tried as well."""

_MAX_THREADS: Final = 16
"""The most names that are looked up at a time. Each takes a thread."""

_KEPT: Final = 60.0
"""How long the result of a look-up is kept for the next attempt, if nobody waited for it."""

_Found: TypeAlias = list[tuple[int, Any]]
"""Addresses of a host, each with its family, as :func:`socket.getaddrinfo` returns them."""


async def dial(address: Address) -> Stream:
    """Connect to an address. If its host has several, all are tried, and the first to answer wins.

    If this is cancelled, no connection stays open. A look-up goes on, in a thread that ends by
    itself.

    Raises:
        OSError: nothing answered there; the text says why, for a user.
    """
    with trio.move_on_after(CONNECT_TIMEOUT) as look_up:
        found = await _look_up(address.host)
    if look_up.cancelled_caught:
        raise OSError(f"the look-up of its name takes longer than {CONNECT_TIMEOUT} s")
    return Stream.over(await _connect(found, address.port))


def why(error: OSError) -> str:
    """Return a short text that tells a user what went wrong."""
    text = str(error)
    if isinstance(error, socket.gaierror):  # it has numbers of its own, which differ by system
        text = error.strerror or text
    elif error.errno is not None:
        text = os.strerror(error.errno)
    return text[:1].lower() + text[1:]


async def _connect(found: _Found, port: int) -> trio.SocketStream:
    """Connect to the first address that accepts.

    Raises:
        OSError: none does; the text says why.
    """
    opened: list[trio.socket.SocketType] = []
    accepted: list[trio.socket.SocketType] = []
    reasons: dict[str, None] = {}  # each once, in order

    @trio.lowlevel.enable_ki_protection
    async def attempt(family: int, where: Any, failed: trio.Event) -> None:
        try:
            ours = trio.socket.socket(family, socket.SOCK_STREAM)
            opened.append(ours)
            await ours.connect((where[0], port, *where[2:]))
            if ours.getsockname() == ours.getpeername():
                # On loopback, a connection to a free port may reach itself, and occupy that port.
                raise OSError("nobody listens there")  # noqa: TRY301
        except OSError as error:
            reasons[why(error)] = None
            failed.set()
        else:
            accepted.append(ours)
            nursery.cancel_scope.cancel()

    try:
        with trio.move_on_after(CONNECT_TIMEOUT) as connecting:
            async with trio.open_nursery() as nursery:
                for family, where in found:
                    failed = trio.Event()
                    nursery.start_soon(attempt, family, where, failed)
                    with trio.move_on_after(_HEAD_START):
                        await failed.wait()
        if connecting.cancelled_caught:
            reasons[f"did not accept a connection within {CONNECT_TIMEOUT} s"] = None
        if not accepted:
            raise OSError("; ".join(reasons))
        opened.remove(accepted[0])
        return trio.SocketStream(accepted[0])
    finally:
        for each in opened:
            each.close()


async def _look_up(host: str) -> _Found:
    """Return the addresses of a host. A numeric one needs no thread.

    Raises:
        OSError: it has none, or they cannot be looked up now; the text says why.
    """
    try:
        name = host.encode("ascii") if host.isascii() else idna.encode(host, uts46=True)
    except idna.IDNAError as error:
        raise OSError(f"its name is not valid: {error}") from None
    with suppress(socket.gaierror):
        return _addresses(name, socket.AI_NUMERICHOST)
    try:
        names = _names.get()
    except LookupError:
        names = _Names()
        _names.set(names)
    return await names.look_up(name)


def _addresses(name: bytes, flags: int = 0) -> _Found:
    found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM, flags=flags)
    return [(family, where) for family, _, _, _, where in found]


async def _in_thread(name: bytes) -> _Found:
    """Look up a name in a thread that then ends. One of trio's would outlast the client."""
    token, ended = trio.lowlevel.current_trio_token(), trio.Event()
    found: list[outcome.Outcome[_Found]] = []

    def run() -> None:
        found.append(outcome.capture(_addresses, name))
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(ended.set)

    thread = threading.Thread(target=run, name="paxoskv look-up", daemon=True)
    thread.start()
    await ended.wait()
    thread.join()  # it has nothing left to do
    return found[0].unwrap()


class _Result:
    """What a look-up brings, once it has ``ended``: addresses, or a ``problem``."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.found: _Found = []
        self.problem = ""
        self.until = math.inf


class _Names:
    """The names that are looked up in one ``trio.run``."""

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(_MAX_THREADS)  # none of those that all of trio shares
        self._results: dict[bytes, _Result] = {}

    async def look_up(self, name: bytes) -> _Found:
        """Wait for the look-up of a name. If there is none, begin it."""
        result = self._results.get(name)
        if result is None or result.until < trio.current_time():
            result = self._results[name] = _Result()
            trio.lowlevel.spawn_system_task(self._run, name, result)
        await result.ended.wait()
        if self._results.get(name) is result:
            del self._results[name]  # later attempts may find the host elsewhere
        if result.problem:
            raise OSError(result.problem)
        return result.found

    async def _run(self, name: bytes, result: _Result) -> None:
        try:
            async with self._threads:
                result.found = await _in_thread(name)
        except OSError as error:
            result.problem = f"the look-up of its name failed: {why(error)}"
        except RuntimeError as error:  # the system allows no more threads
            result.problem = f"its name cannot be looked up: {error}"
        result.until = trio.current_time() + _KEPT
        result.ended.set()


_names: Final = trio.lowlevel.RunVar[_Names]("names that paxoskv looks up")
