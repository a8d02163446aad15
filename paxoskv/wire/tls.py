"""TLS over a connection, where both ends have certificates that one CA has signed.

The handshake comes before all else. If it fails, both ends learn why, also if one of them does not
speak TLS at all. Then everything goes on as without TLS.
"""

from __future__ import annotations

import logging
import math
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, TypeAlias
from weakref import WeakSet

import trio

from ..errors import ProtocolError
from ..limits import RECEIVE_BYTES
from .certificates import Credentials, client_context
from .stream import Stream

__all__ = [
    "Accept",
    "Certificates",
    "Connect",
    "accept",
    "begins_tls",
    "client_context",
    "connect",
    "connecting",
    "refusal",
]

logger: Final = logging.getLogger(__name__)

Connect: TypeAlias = Callable[[Stream, str], Awaitable[Stream]]
"""Encrypts a new connection to a host, as :func:`connect` does."""

Accept: TypeAlias = Callable[[Stream], Awaitable[Stream]]
"""Encrypts a new connection from a client, as :func:`accept` does."""

_PATIENCE: Final = 1.0
"""How many seconds an acceptor waits for a client to begin with TLS. One that speaks it begins at
once. Another one waits for a greeting, and learns after this time why there is none."""

_TLS_ONLY: Final = "this acceptor serves only clients with TLS and a certificate of its CA"

_HANDSHAKE: Final = b"\x16"
_ALERT: Final = b"\x15"
"""How the first record of each side begins. No greeting begins so, for it would be too long."""

_EXPIRY_CHECK: Final = 60.0
_EXPIRY_REMINDER: Final = 3600.0
"""Seconds between two checks of when certificates expire, and between two equal warnings."""


class Certificates:
    """The certificates of an acceptor, which it shows to clients and to other members.

    The arguments and errors are those of :class:`.Credentials`.
    """

    def __init__(self, ca: Path, cert: Path, key: Path, host: str | None = None) -> None:
        self._load = partial(Credentials, ca, cert, key, host)
        self._credentials = self._load()
        self._admitted: WeakSet[_Encrypted] = WeakSet()  # since a CA was last removed
        self._warned: tuple[list[str], float] = [], -math.inf  # of what, and when

    def read(self) -> bool:
        """Read the files again, for all connections from now on.

        If a CA is no longer among those trusted, all connections made so far are broken, in both
        directions. Peers that are still trusted connect again.

        Returns:
            Whether a CA was removed.

        Raises:
            ValueError: a file cannot be used. Then all stays as it is.
        """
        before, self._credentials = self._credentials, self._load()
        if before.trusted <= self._credentials.trusted:
            return False
        admitted, self._admitted = self._admitted, WeakSet()
        for stream in admitted:
            stream.abort()
        return True

    def expiry(self) -> dict[str, float]:
        """Return when the certificates in use expire: see :meth:`.Credentials.expiry`."""
        return self._credentials.expiry()

    def warn_of_expiry(self, *, repeat_after: float = 0.0) -> None:
        """Log which certificates have expired or soon will.

        Args:
            repeat_after: the seconds that must have passed before the same is logged again.
        """
        warnings, now = self._credentials.warnings(), trio.current_time()
        before, when = self._warned
        if warnings != before or now - when >= repeat_after:
            self._warned = warnings, now
            for warning in warnings:
                logger.warning("%s", warning)

    async def watch_expiry(self) -> NoReturn:
        """Warn of expiry now and regularly, until cancelled."""
        while True:
            self.warn_of_expiry(repeat_after=_EXPIRY_REMINDER)
            await trio.sleep(_EXPIRY_CHECK)

    async def connect(self, stream: Stream, host: str) -> Stream:
        """Encrypt a new connection to another member. The errors are those of :func:`connect`."""
        admitted = self._admitted
        encrypted = await connect(self._credentials.client, stream, host)
        return self._admit(encrypted, admitted)

    async def accept(self, stream: Stream) -> Stream:
        """Encrypt a new connection from a client. The errors are those of :func:`accept`."""
        admitted = self._admitted
        encrypted = await accept(self._credentials.server, stream)
        return self._admit(encrypted, admitted)

    def _admit(self, stream: _Encrypted, admitted: WeakSet[_Encrypted]) -> Stream:
        """Keep track of a connection, whose handshake began while ``admitted`` was current."""
        if admitted is self._admitted:
            admitted.add(stream)
        else:  # a CA was removed meanwhile
            stream.abort()
        return stream


def connecting(context: ssl.SSLContext | None) -> Connect | None:
    """Return what encrypts the connections of a client that a user has given a context, or none.

    Raises:
        TypeError: it is no context.
        ValueError: it is one for servers.
    """
    if context is None:
        return None
    if not isinstance(context, ssl.SSLContext):
        raise TypeError(f"ssl_context is an ssl.SSLContext, not {type(context).__name__}")
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        raise ValueError("ssl_context is one for servers; ssl.create_default_context makes others")
    return partial(connect, context)


async def connect(context: ssl.SSLContext, stream: Stream, host: str) -> _Encrypted:
    """Encrypt a new connection to an acceptor.

    Args:
        context: has the certificates.
        stream: the connection.
        host: the host, for which the acceptor must have a certificate.

    Raises:
        ProtocolError: the acceptor does not speak TLS, or one side refuses the certificate of the
            other. In TLS 1.3, a client may hear of that only later: see :func:`refusal`.
        OSError: the connection was lost.
        trio.ClosedResourceError: it was closed here.
    """
    try:
        encrypted = _Encrypted(stream, context, host)
    except (ValueError, ssl.SSLError) as error:
        raise ProtocolError(f"TLS cannot be used with the name {host!r}: {error}") from None
    try:
        await encrypted.take_step()
        first = await stream.receive()
        if _TLS_ONLY.encode() in first:
            raise OSError("did not wait for this client to begin with TLS")
        if first and first[:1] not in {_HANDSHAKE, _ALERT}:
            raise ProtocolError("it speaks no TLS; if it should, start it with --ca, --cert, --key")
        await encrypted.shake_hands(first)
    except trio.BrokenResourceError:
        raise OSError("the connection broke during the TLS handshake") from None
    return encrypted


async def accept(context: ssl.SSLContext, stream: Stream) -> _Encrypted:
    """Encrypt a new connection from a client.

    Args:
        context: has the certificates.
        stream: the connection.

    Raises:
        ProtocolError: the client does not speak TLS, or one side refuses the certificate of the
            other.
        trio.BrokenResourceError: the connection was lost.
        trio.ClosedResourceError: it was closed here.
    """
    with trio.move_on_after(_PATIENCE) as waiting:
        first = await stream.receive()
    if waiting.cancelled_caught or (first and not begins_tls(first)):
        raise ProtocolError(_TLS_ONLY)
    encrypted = _Encrypted(stream, context)
    await encrypted.shake_hands(first)
    return encrypted


def begins_tls(first: bytes) -> bool:
    """Return whether a client that begins with these bytes speaks TLS."""
    return first.startswith(_HANDSHAKE)


def refusal(error: trio.BrokenResourceError) -> str:
    """Return why the other side has refused our certificate; "" if it has not."""
    return _why(error.__cause__) if isinstance(error.__cause__, ssl.SSLError) else ""


def _why(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted here: {error.verify_message}"
    reason = (error.reason or str(error)).lower().replace("_", " ")
    _, alert, told = reason.partition(" alert ")
    return f"it refuses our certificate: {told}" if alert else f"no TLS with it: {reason}"


class _Encrypted(Stream):
    """TLS over another connection. It is closed without close_notify: frames tell their length.

    This is not ``trio.SSLStream``, which cannot send without waiting and takes a lock for each
    operation. With that class, a cluster makes about a third fewer calls per second, with 1 caller
    or with 64, and each call takes about 1.5 times the CPU time.

    OpenSSL allows no I/O after an error, and counts the end of the connection as one. So it is
    never told of the end, and not called again after an error.

    Args:
        stream: the other connection.
        context: has the certificates.
        host: the host that must be at the other end; None: that is a client.
    """

    __slots__ = (
        "__weakref__",
        "_ahead",
        "_arrived",
        "_failure",
        "_leaving",
        "_rest",
        "_stream",
        "_tls",
    )

    def __init__(self, stream: Stream, context: ssl.SSLContext, host: str | None = None) -> None:
        self.peer = stream.peer
        self._stream = stream
        self._arrived = ssl.MemoryBIO()
        self._leaving = ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._arrived, self._leaving, server_side=host is None, server_hostname=host
        )
        self._rest = b""  # what is encrypted, but was not sent
        self._ahead = 0  # how many bytes it is of the data that the caller still has
        self._failure: type[Exception] | None = None  # what all further operations raise

    async def shake_hands(self, arrived: bytes) -> None:
        """Go through the handshake, of which some data has arrived already.

        Raises:
            ProtocolError: one side refuses the certificate of the other.
            trio.BrokenResourceError: the connection was lost.
        """
        self._arrived.write(arrived)
        while not await self.take_step():
            if not await self._receive():
                raise trio.BrokenResourceError("the connection was lost")

    async def take_step(self) -> bool:
        """Send the next part of the handshake. Return whether that was the last one."""
        ended = True
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            ended = False
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError) as error:  # the peer sent close_notify
            raise trio.BrokenResourceError("the connection was lost") from error
        except ssl.SSLError as error:
            with suppress(trio.BrokenResourceError):
                await self._stream.send_all(self._leaving.read())  # this tells the other side why
            raise ProtocolError(_why(error)) from None
        await self._stream.send_all(self._leaving.read())
        return ended

    def close(self) -> None:
        self._failure = trio.ClosedResourceError
        self._stream.close()

    def reset(self) -> None:
        self._stream.reset()
        self.close()

    def abort(self) -> None:
        """Close the connection so that its owner sees it break, as after a reset."""
        self._failure = self._failure or trio.BrokenResourceError
        self._stream.close()

    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        if self._rest or self._failure:
            return 0
        try:
            self._tls.write(data)
        except ssl.SSLError:
            self.abort()
            return 0
        encrypted = self._leaving.read()
        self._rest = encrypted[self._stream.send_now(encrypted) :]
        self._ahead = len(data) if self._rest else 0
        return len(data) - self._ahead

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        self._check_usable()
        try:
            with memoryview(data) as whole:
                if len(whole) > self._ahead:
                    self._tls.write(whole[self._ahead :])
        except ssl.SSLError as error:
            self.abort()
            raise trio.BrokenResourceError("the connection broke") from error
        encrypted, self._rest, self._ahead = self._rest + self._leaving.read(), b"", 0
        try:
            await self._stream.send_all(encrypted)
        except trio.ClosedResourceError:
            self._check_usable()
            raise

    async def receive(self) -> bytes:
        while True:
            self._check_usable()
            try:
                return self._tls.read(RECEIVE_BYTES)
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLZeroReturnError:  # the peer sent close_notify
                return b""
            except ssl.SSLError as error:
                self.abort()
                raise trio.BrokenResourceError("the connection broke") from error
            if not await self._receive():
                return b""

    async def _receive(self) -> bool:
        """Wait for encrypted data. Return False at the end of the connection."""
        try:
            data = await self._stream.receive()
        except trio.ClosedResourceError:
            self._check_usable()
            raise
        self._arrived.write(data)
        return bool(data)

    def _check_usable(self) -> None:
        if self._failure:
            raise self._failure("the connection has ended") from None
