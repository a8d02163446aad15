"""Both sides of the TLS handshake.

The TLS handshake precedes the greeting. If it fails, both ends learn why, even if one of them does
not speak TLS. After it, the protocol is the same as without TLS.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

import trio

from paxoskv.errors import ProtocolError

from ._tls_stream import TLSStream, describe_error
from .certificates import is_for_another_host
from .stream import Stream

ClientHandshake: TypeAlias = Callable[[Stream, str], Awaitable[Stream]]
"""Wraps a new outgoing connection in TLS, as :func:`connect` does."""

ServerHandshake: TypeAlias = Callable[[Stream], Awaitable[Stream]]
"""Wraps a newly accepted connection in TLS, as :func:`accept` does."""

_CLIENT_HELLO_TIMEOUT: Final = 1.0
"""Seconds that an acceptor waits for a ClientHello. A TLS client sends it immediately. A plaintext
client waits for a greeting instead, and gets an explanation after this timeout."""

_TLS_ONLY: Final = "this acceptor serves only clients with TLS and a certificate of its CA"

_HANDSHAKE: Final = b"\x16"
_ALERT: Final = b"\x15"
"""The TLS record types that can start a connection. As the first byte of a frame, either would
announce a length far above the limit for greetings, so there is no ambiguity."""

_UNKNOWN_CA_ADVICE: Final = (
    " (a limited certificate works once a majority of the members has its CA in --client-ca)"
)

_certified_with_dot: Final[set[str]] = set()
"""The hosts, such as ``kv.example.``, whose certificates seem to spell out the trailing dot.

A certificate should name a host without that dot. But a CA that copies the name from an address
includes it. OpenSSL checks one spelling, so a mismatch switches to the other one.
"""


class OtherSpelling(OSError):  # noqa: N818 - the name describes the condition
    """Connect again at once: the certificate may name the host with its trailing dot."""


async def connect(context: ssl.SSLContext, stream: Stream, host: str) -> TLSStream:
    """Perform the client side of the TLS handshake on a new connection to an acceptor.

    Args:
        context: the client's TLS configuration.
        stream: the connection.
        host: the name or IP address for which the acceptor's certificate must be valid.

    Raises:
        ProtocolError: the acceptor does not speak TLS, or one side rejects the other's certificate.
            In TLS 1.3, a client may learn of that only on a later read: see :func:`refusal`.
        OSError: the connection was lost; or :class:`OtherSpelling`.
        trio.ClosedResourceError: it was closed locally.
    """
    name = host if host in _certified_with_dot else host.removesuffix(".")
    try:
        encrypted = TLSStream(stream, context, name)
    except (ValueError, ssl.SSLError) as error:
        raise ProtocolError(f"TLS cannot be used with the name {host!r}: {error}") from None
    try:
        await encrypted.advance_handshake()
        first = await stream.receive()
        if _TLS_ONLY.encode() in first:
            raise OSError("did not wait for this client's TLS handshake")
        if first and first[:1] not in {_HANDSHAKE, _ALERT}:
            raise ProtocolError("it speaks no TLS; if it should, start it with --ca, --cert, --key")
        with _switching_spelling(host, name):
            await encrypted.handshake(first)
    except trio.BrokenResourceError:
        raise OSError("the connection broke during the TLS handshake") from None
    return encrypted


@contextmanager
def _switching_spelling(host: str, name: str) -> Iterator[None]:
    """If the certificate is not for ``name``, use the host's other spelling next time."""
    try:
        yield
    except ProtocolError as error:
        if host.endswith(".") and is_for_another_host(error.__context__):
            if name != host:
                _certified_with_dot.add(host)
                raise OtherSpelling(str(error)) from None
            _certified_with_dot.discard(host)
        raise


async def accept(context: ssl.SSLContext, stream: Stream) -> TLSStream:
    """Perform the server side of the TLS handshake on a new connection from a client.

    Args:
        context: the acceptor's TLS configuration.
        stream: the connection.

    Raises:
        ProtocolError: the client does not speak TLS, or one side rejects the other's certificate.
        trio.BrokenResourceError: the connection was lost.
        trio.ClosedResourceError: it was closed locally.
    """
    with trio.move_on_after(_CLIENT_HELLO_TIMEOUT) as waiting:
        first = await stream.receive()
    if waiting.cancelled_caught or (first and not begins_tls(first)):
        raise ProtocolError(_TLS_ONLY)
    if stream.is_at_eof():  # handshakes for clients that have given up would keep a queue long
        raise trio.BrokenResourceError("the connection was lost")
    return await serve_tls(context, stream, first)


async def serve_tls(context: ssl.SSLContext, stream: Stream, first: bytes) -> TLSStream:
    """Perform the server side of a TLS handshake, of which ``first`` was received already.

    HTTPS uses this too. It has no timeout, and raises what :func:`accept` does.
    """
    encrypted = TLSStream(stream, context)
    await encrypted.handshake(first)
    return encrypted


def begins_tls(first: bytes) -> bool:
    """Return whether these first bytes from a client start a TLS handshake."""
    return first.startswith(_HANDSHAKE)


def refusal(error: trio.BrokenResourceError) -> str:
    """Return the TLS error that broke a connection, such as a rejected certificate; "" if none."""
    cause = error.__cause__
    if not isinstance(cause, ssl.SSLError):
        return ""
    advice = _UNKNOWN_CA_ADVICE if cause.reason == "TLSV1_ALERT_UNKNOWN_CA" else ""
    return describe_error(cause) + advice
