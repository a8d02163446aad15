"""The start of a connection: the acceptor sends its greeting before the client sends anything."""

from __future__ import annotations

from typing import NamedTuple

import trio

from paxoskv._base.identity import Address
from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_GREETING_BYTES
from paxoskv.net.stream import Stream
from paxoskv.net.tls import refusal
from paxoskv.wire.founding import BLANK_NOTICE
from paxoskv.wire.frames import FrameBuffer
from paxoskv.wire.greeting import Greeting, decode_greeting


class Greeted(NamedTuple):
    """A connection that has carried the acceptor's greeting, and nothing else yet."""

    address: Address
    stream: Stream
    greeting: Greeting


class BlankMember(OSError):  # noqa: N818 - the name describes the condition
    """The peer has no data directory yet. To a client, that is the same as being down."""


async def receive_greeting(stream: Stream) -> Greeting:
    """Receive the greeting, which is all that an acceptor sends before the first request.

    Raises:
        OSError: the connection was lost first; or the peer is a :class:`BlankMember`.
        ProtocolError: the peer is not a paxoskv acceptor, has no protocol version in common with
            this client, or TLS has failed.
    """
    buffer = FrameBuffer(MAX_GREETING_BYTES)
    beginning = b""
    while True:
        try:
            data = await stream.receive()
        except trio.BrokenResourceError as error:
            if reason := refusal(error):
                raise ProtocolError(reason) from None
            data = b""
        if not data:
            raise OSError("closed the connection before it greeted")
        beginning = (beginning + data)[: len(BLANK_NOTICE) + 1]
        if beginning == BLANK_NOTICE:
            raise BlankMember("its volume is empty, and it waits for a cluster")
        try:
            payloads = list(buffer.feed(data))
        except ProtocolError:  # the data does not begin with the length of a greeting
            raise ProtocolError("it does not greet as a paxoskv acceptor") from None
        for payload in payloads:
            greeting = decode_greeting(payload)
            if buffer:
                raise ProtocolError("the acceptor sent data before any request")
            return greeting
