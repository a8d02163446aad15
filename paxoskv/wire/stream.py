"""A connection that can also send without waiting, which trio's streams cannot.

:meth:`Stream.send_now` is a plain call. So a message leaves without a pass of the scheduler: the
call cannot be cancelled, and no other task runs meanwhile. What the system does not take at once is
left to the caller, for :meth:`Stream.send_all`.
"""

from __future__ import annotations

import socket
import struct
import sys
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any, Final, Self

import trio

from ..identity import Address
from ..limits import RECEIVE_BYTES

_IDLE: Final = 60
"""After so many seconds without data, the system asks whether the other end is still there. Some
gateways forget a connection that is silent for 350 s."""

if sys.platform == "darwin":
    _KEEP_IDLE: Final = socket.TCP_KEEPALIVE
else:
    _KEEP_IDLE: Final = socket.TCP_KEEPIDLE


class Stream(ABC):
    """A connection. At the end of a ``with`` block it is closed, without waiting for anything.

    One task at a time may send, and one may receive. Whatever happens to the connection, the
    methods of every kind of stream raise only the errors that are listed here.

    Attributes:
        peer: the other end, as text for a log.
    """

    __slots__ = ("peer",)

    peer: str

    @staticmethod
    @trio.lowlevel.enable_ki_protection  # or Ctrl-C could leave a socket with two owners
    def over(stream: trio.abc.Stream) -> Stream:
        """Take over a connection that trio opened or accepted. It cannot be used any more.

        Args:
            stream: a TCP connection, or one end of a connection in memory.
        """
        if isinstance(stream, trio.SocketStream):
            return _Direct(stream)
        if isinstance(stream, trio.StapledStream):
            return _InMemory(stream)
        raise TypeError(f"cannot take over a {type(stream).__name__}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @abstractmethod
    def close(self) -> None:
        """Close the connection at once. Tasks that wait for it get a ``ClosedResourceError``."""

    def reset(self) -> None:
        """Close the connection, and discard what the system has not delivered yet."""
        self.close()

    @abstractmethod
    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        """Send as much as the system takes at once, and return how many bytes that were.

        Whatever is sent next must begin with the rest of the data: TLS may have encrypted it.

        This never raises. It returns 0 if the connection is broken or closed, and :meth:`send_all`
        raises the error. It always returns 0 if this kind of stream cannot send without waiting.
        """

    @abstractmethod
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of the data. If this is cancelled, a part of it may have been sent.

        Raises:
            trio.BrokenResourceError: the connection broke.
            trio.ClosedResourceError: it was closed here.
        """

    @abstractmethod
    async def receive(self) -> bytes:
        """Wait for data, and return up to ``RECEIVE_BYTES`` of it; b"" if the peer has closed.

        If this is cancelled, no data is lost.

        Raises:
            trio.BrokenResourceError: the connection broke.
            trio.ClosedResourceError: it was closed here.
        """


class _Direct(Stream):
    """A TCP connection, used by the system's calls."""

    __slots__ = ("_socket",)

    def __init__(self, stream: trio.SocketStream) -> None:
        theirs = stream.socket
        self.peer = _peer(theirs)
        _keep_alive(theirs)
        # In this order: if there is no memory for the new object, the old one can be closed.
        self._socket = socket.socket(theirs.family, theirs.type, theirs.proto, theirs.fileno())
        theirs.detach()
        self._socket.setblocking(False)

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def reset(self) -> None:
        with suppress(OSError):  # it is closed or broken already
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        try:
            return self._socket.send(data)
        except OSError:  # BlockingIOError included
            return 0

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with memoryview(data) as rest:
            sent = 0
            while sent < len(rest):
                self._check_open()
                try:
                    await trio.lowlevel.wait_writable(self._socket)
                    self._check_open()  # it may have been closed after this task was woken
                    sent += self._socket.send(rest[sent:])
                except BlockingIOError:
                    continue
                except OSError as error:
                    raise trio.BrokenResourceError("the connection broke") from error

    async def receive(self) -> bytes:
        while True:
            self._check_open()
            try:
                await trio.lowlevel.wait_readable(self._socket)
                self._check_open()  # it may have been closed after this task was woken
                return self._socket.recv(RECEIVE_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError("the connection broke") from error

    def _check_open(self) -> None:
        if self._socket.fileno() < 0:
            raise trio.ClosedResourceError("the connection was closed")


class _InMemory(Stream):
    """A connection made of two of trio's streams in memory, one for each direction."""

    __slots__ = ("_stream",)

    def __init__(self, stream: trio.StapledStream[Any, Any]) -> None:
        self.peer = "memory"
        self._stream = stream

    def close(self) -> None:
        self._stream.send_stream.close()  # aclose() would wait
        self._stream.receive_stream.close()

    def send_now(self, data: bytes | bytearray | memoryview) -> int:
        return 0

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def receive(self) -> bytes:
        return bytes(await self._stream.receive_some(RECEIVE_BYTES))


def _peer(connected: trio.socket.SocketType) -> str:
    try:
        host, port = connected.getpeername()[:2]
    except (OSError, ValueError):  # it is gone already, or it is no TCP connection
        return "an unknown peer"
    return str(Address(host, port))


def _keep_alive(connected: trio.socket.SocketType) -> None:
    """Let the system ask now and then whether the other end is still there."""
    with suppress(OSError):  # macOS may refuse after a reset, and only TCP has the second option
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connected.setsockopt(socket.IPPROTO_TCP, _KEEP_IDLE, _IDLE)
