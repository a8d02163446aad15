"""DNS lookups, with a cache that all clients in one ``trio.run`` share.

A lookup cannot be cancelled, and takes many seconds if a name server is down. So each runs in its
own thread and continues after its caller has given up: the next attempt uses the result. Each name
has at most one lookup at a time, and a minimum interval between two.

The last addresses of a name are kept, so that connections can be opened during a DNS outage. They
may belong to another cluster by now, so only callers that know which acceptor must answer get them
(rule R10).
"""

from __future__ import annotations

import math
import socket
from collections import OrderedDict
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

import idna
import trio

from paxoskv._base.tasks import run_in_new_thread
from paxoskv._system import strerror
from paxoskv.limits import CONNECT_TIMEOUT

LOOK_UP_INTERVAL: Final = 1.0
"""For how many seconds the result of a lookup is reused, even a failure."""

FALLBACK_DELAY: Final = 0.25
"""After a lookup has run for this many seconds, the last known addresses are used instead."""

MAX_NAMES: Final = 1024
"""The maximum number of cached names."""

_MAX_THREADS: Final = 16
"""The maximum number of concurrent lookups. Each takes a thread."""

_UNUSED_RESULT_TTL: Final = 60.0
"""For how many seconds a result that no caller has received is kept for the next attempt."""

Endpoint: TypeAlias = tuple[int, Any]
"""An address family and a socket address, as :func:`socket.getaddrinfo` returns them."""


class Resolved(NamedTuple):
    """The addresses of a host.

    Attributes:
        endpoints: the addresses, in the system's order of preference.
        stale: why these are only the last known ones; "" if they are current.
    """

    endpoints: list[Endpoint]
    stale: str = ""


async def look_up(host: str, *, allow_stale: bool) -> Resolved:
    """Return the addresses of a host. A numeric address needs no thread.

    Args:
        host: a name, or a numeric address.
        allow_stale: whether to return the last known addresses if the lookup fails or is slow.

    Raises:
        TimeoutError: the lookup is still running.
        OSError: the name has no addresses, or the lookup has failed; the message says why.
    """
    try:
        encoded = host.encode("ascii") if host.isascii() else idna.encode(host, uts46=True)
    except idna.IDNAError as error:
        raise OSError(f"its name is not valid: {error}") from None
    with suppress(socket.gaierror):
        return Resolved(_endpoints(encoded, socket.AI_NUMERICHOST))
    try:
        cache = _cache.get()
    except LookupError:
        cache = _Cache()
        _cache.set(cache)
    return await cache.name(encoded).look_up(allow_stale=allow_stale)


def why(error: OSError) -> str:
    """Return a short description of an error, for the user."""
    text = str(error)
    if isinstance(error, socket.gaierror):  # its codes are not errno values
        text = error.strerror or text
    elif error.errno is not None:
        text = strerror(error.errno)
    return text[:1].lower() + text[1:]


class _Name:
    """One name: its last known addresses, and its latest lookup."""

    def __init__(self, name: bytes, threads: trio.CapacityLimiter) -> None:
        self._name = name
        self._threads = threads
        self._endpoints: list[Endpoint] = []
        self._problem = ""  # why the latest lookup failed
        self._done = trio.Event()
        self._began = self._ended = -math.inf
        self._expires = -math.inf  # when the result expires; infinite while the lookup runs

    async def look_up(self, *, allow_stale: bool) -> Resolved:
        """Use the latest lookup, or start one if that has expired. See :func:`look_up`."""
        now = trio.current_time()
        if self._expires <= now:
            self._began, self._expires, self._done = now, math.inf, trio.Event()
            trio.lowlevel.spawn_system_task(self._run)
        fallback = self._endpoints if allow_stale else []
        with trio.move_on_at(self._began + FALLBACK_DELAY if fallback else now + CONNECT_TIMEOUT):
            await self._done.wait()
        if not self._done.is_set():
            if fallback:
                return Resolved(fallback, "the look-up of its name is slow")
            raise TimeoutError(f"the look-up of its name takes longer than {CONNECT_TIMEOUT} s")
        self._expires = self._ended + LOOK_UP_INTERVAL
        if self._problem and not fallback:
            raise OSError(self._problem)
        return Resolved(self._endpoints, self._problem)

    async def _run(self) -> None:
        try:
            async with self._threads:
                self._endpoints = await _in_thread(self._name)
        except OSError as error:
            self._problem = f"the look-up of its name failed: {why(error)}"
        except RuntimeError as error:  # the system allows no more threads
            self._problem = f"its name cannot be looked up: {error}"
        else:
            self._problem = ""
        self._ended = trio.current_time()
        self._expires = self._ended + _UNUSED_RESULT_TTL
        self._done.set()


class _Cache:
    """The recently used names in one ``trio.run``."""

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(_MAX_THREADS)  # separate from trio's default limiter
        self._names: OrderedDict[bytes, _Name] = OrderedDict()

    def name(self, encoded: bytes) -> _Name:
        """Return the entry of a name. A new one may replace the least recently used."""
        name = self._names.pop(encoded, None) or _Name(encoded, self._threads)
        self._names[encoded] = name
        if len(self._names) > MAX_NAMES:
            self._names.popitem(last=False)
        return name


_cache: Final = trio.lowlevel.RunVar[_Cache]("names that paxoskv looks up")


def _endpoints(name: bytes, flags: int = 0) -> list[Endpoint]:
    found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM, flags=flags)
    return [(family, where) for family, _, _, _, where in found]


async def _in_thread(name: bytes) -> list[Endpoint]:
    return await run_in_new_thread(lambda: _endpoints(name), "paxoskv look-up")
