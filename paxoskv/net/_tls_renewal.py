"""Moves open connections to a renewed certificate.

A connection shows its certificate once, in the handshake. Left alone, it would keep rights that the
files no longer name, and members would report the expiry of a certificate that was renewed long
ago. So the connection is aborted, and its link reconnects and resends, as after any break.

This must not cost a working client its cluster. So a trial connection first proves that the member
accepts the new certificate, and connections are aborted one at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NoReturn
from weakref import ref

import trio

from paxoskv._base.identity import parse_address
from paxoskv._base.logs import BackgroundLogger
from paxoskv.errors import ProtocolError
from paxoskv.limits import GREETING_TIMEOUT

from ._tls_handshake import connect, refusal
from ._tls_stream import TLSStream
from .certificates import Credentials
from .stream import Stream

logger: Final = BackgroundLogger("paxoskv.wire.tls")

_PAUSE: Final = 0.25
"""Seconds between two aborts, beyond twice the time that the trial connection took."""

_RETRY_INTERVAL: Final = 30.0
"""Seconds between two passes over the connections, unless the files change."""


@dataclass
class _Opened:
    """To whom a connection leads, with which certificate, and why its last trial failed."""

    host: str
    credentials: Credentials
    problem: str = ""


class Renewal:
    """The outgoing connections of one certificate.

    Args:
        current: returns what the files hold now.
    """

    def __init__(self, current: Callable[[], Credentials]) -> None:
        self._current = current
        self._opened: dict[ref[TLSStream], _Opened] = {}
        self._woken = trio.Event()

    def add(self, stream: TLSStream, host: str, credentials: Credentials) -> None:
        """Track a new connection."""
        # A `WeakKeyDictionary` could lose a Ctrl-C; see `Certificates._admit`.
        self._opened[ref(stream, self._opened.pop)] = _Opened(host, credentials)

    def wake(self) -> None:
        """Look at the connections now, because the files have changed."""
        self._woken.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> NoReturn:
        """Abort outdated connections, until cancelled."""
        while True:
            with trio.move_on_after(_RETRY_INTERVAL):
                await self._woken.wait()
            self._woken = trio.Event()
            for each, opened in self._opened.copy().items():
                if (stream := each()) is None or stream.is_closed:
                    continue
                if _is_outdated(opened.credentials, self._current()):
                    await self._renew(stream, opened)

    async def _renew(self, stream: TLSStream, opened: _Opened) -> None:
        began, current = trio.current_time(), self._current()
        problem = await _try_connecting(current, stream.peer, opened.host)
        if problem and problem != opened.problem:
            logger.warning(
                "the connection to %s keeps the previous certificate and its rights, because a "
                "new one with %s fails: %s",
                stream.peer,
                current.files.cert,
                problem,
            )
        opened.problem = problem
        if not problem and current is self._current():
            stream.abort()
            await trio.sleep(_PAUSE + 2 * (trio.current_time() - began))


def _is_outdated(used: Credentials, current: Credentials) -> bool:
    """Return whether to replace a connection. An early renewal with the same rights can wait."""
    if used.chain == current.chain:
        return False
    return used.rights != current.rights or used.expires_soon()["cert"]


async def _try_connecting(credentials: Credentials, peer: str, host: str) -> str:
    """Return why a member does not greet a new connection; "" if it does."""
    try:
        with (
            trio.move_on_after(GREETING_TIMEOUT),
            Stream.over(await trio.open_tcp_stream(*parse_address(peer))) as stream,
        ):
            encrypted = await connect(credentials.client, stream, host)
            if await encrypted.receive():
                return ""
    except trio.BrokenResourceError as error:
        return refusal(error) or "the connection broke"
    except (OSError, ValueError, ProtocolError) as error:
        return str(error)
    return "it does not answer"
