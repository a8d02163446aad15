"""A connection to a single address, for founding or joining a cluster.

A :class:`.Link` needs an acceptor that belongs to a cluster. But the address may also have a *blank
member*: a process whose directory is still empty, and which waits to be given a cluster.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Self

import trio

from paxoskv._base.identity import Address, new_id
from paxoskv.limits import MAX_GREETING_BYTES
from paxoskv.net.dial import Dialer
from paxoskv.net.names import why
from paxoskv.net.stream import Stream
from paxoskv.net.tls import ClientHandshake
from paxoskv.wire.founding import FoundingRequest, Standing, decode_standing, encode_request
from paxoskv.wire.frames import FrameBuffer
from paxoskv.wire.greeting import Greeting, encode_hello

from ._handshake import BlankMember, receive_greeting


class Remote:
    """Asks whoever is at an address, one request at a time. A ``with`` block closes it.

    Attributes:
        address: where it connects.
    """

    def __init__(self, address: Address, encrypt: ClientHandshake | None) -> None:
        self.address = address
        self._encrypt = encrypt
        self._dialer = Dialer()
        self._stream: Stream | None = None  # between two requests, open only to a blank member

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def _close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def greeting(self) -> Greeting:
        """Return the greeting of the acceptor at the address, on a new connection.

        Raises:
            OSError: nobody answers, or a blank member does. The message is meant for the user.
            ProtocolError: the peer is not paxoskv, or TLS has failed.
        """
        try:
            return await self._connect(hello=b"")
        finally:
            self._close()

    async def ask(self, request: FoundingRequest) -> Standing | Greeting:
        """Return a blank member's reply, or else the greeting of the acceptor that is there.

        The wait for the reply has no timeout. The errors are those of :meth:`greeting`; after an
        ``OSError``, the request may have arrived all the same.
        """
        standing = None
        try:
            if self._stream is None:
                with suppress(BlankMember):
                    return await self._connect(encode_hello(new_id()))
            standing = await self._exchange(request)
            return standing
        finally:
            if standing is None:
                self._close()

    async def _connect(self, hello: bytes) -> Greeting:
        try:
            self._stream = await self._dialer.dial(self.address)
        except OSError as error:
            raise OSError(why(error)) from None
        with self._dialer.awaiting_greeting():
            if self._encrypt is not None:
                self._stream = await self._encrypt(self._stream, self.address.host)
            with suppress(trio.BrokenResourceError):  # the next read may tell why
                await self._stream.send_all(hello)
            return await receive_greeting(self._stream)

    async def _exchange(self, request: FoundingRequest) -> Standing:
        assert self._stream is not None
        buffer = FrameBuffer(MAX_GREETING_BYTES)
        with suppress(trio.BrokenResourceError):
            await self._stream.send_all(encode_request(request))
            while data := await self._stream.receive():
                for payload in buffer.feed(data):
                    return decode_standing(payload)
        raise OSError("closed the connection before it replied")
