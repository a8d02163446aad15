"""Opens and closes the listening sockets of an acceptor."""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address
from typing import Final

import trio

from paxoskv._base.identity import Address

logger: Final = logging.getLogger("paxoskv.acceptor.listening")

_ADDRESS_UNAVAILABLE: Final = errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT
"""The errors for an address that this machine lacks, such as ``::1`` with IPv6 disabled."""


async def listen(address: Address) -> list[trio.SocketListener]:
    """Listen on every local IP address that a host resolves to. ``[::]`` includes IPv4.

    Args:
        address: the host and port. Port 0 means any free port.

    Returns:
        At least one listener. All listeners have the same port.

    Raises:
        OSError: the address cannot be listened on.
    """
    hosts = await _look_up(address.host)
    port = address.port
    listeners: list[trio.SocketListener] = []
    absent: list[OSError] = []
    with ExitStack() as on_failure:
        for host in hosts:
            try:
                opened = await trio.open_tcp_listeners(port, host=host)
            except OSError as error:
                if error.errno == errno.EADDRINUSE and port != address.port:
                    return await listen(address)  # the picked port is taken on this IP: retry
                if error.errno not in _ADDRESS_UNAVAILABLE:
                    raise
                absent.append(error)
                continue
            for each in opened:
                on_failure.callback(each.socket.close)
            listeners += opened
            _, port, *_ = listeners[0].socket.getsockname()
        if not listeners:
            raise absent[0]
        on_failure.pop_all()
    return listeners


@contextmanager
def closed_at_the_end(listeners: Sequence[trio.SocketListener]) -> Iterator[None]:
    """Close listeners at the end of a ``with`` block, even if no server has taken them over."""
    try:
        yield
    finally:
        for each in listeners:
            each.socket.close()


async def _look_up(host: str) -> list[str]:
    """Resolve a host to the IP addresses to listen on. Warn if a name yields only loopback ones."""
    if host == "::":
        return [host, "0.0.0.0"]  # noqa: S104 - the user asked for all interfaces
    found = await trio.socket.getaddrinfo(
        host, None, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV  # no reverse DNS lookup
    names = [socket.getnameinfo(where, numeric) for *_, where in found]
    hosts = list(dict.fromkeys(name for name, _port in names))
    named = host not in hosts and "localhost" not in host
    if named and all(ip_address(each).is_loopback for each in hosts):
        logger.warning(
            "no other machine can connect: here, %s means %s; correct /etc/hosts, or listen on "
            "another address",
            host,
            " and ".join(hosts),
        )
    return hosts
