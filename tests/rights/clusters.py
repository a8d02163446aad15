"""Clusters with limited clients: in memory on any clock, or with real TLS on loopback."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import trio

from paxoskv import KV, open_kv
from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.rights import Rights
from paxoskv._base.tasks import background_nursery
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs.background import Background, Job
from paxoskv.member.jobs.settling import settle
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from paxoskv.member.tasks import start_member
from paxoskv.net.stream import Stream
from paxoskv.net.tls import Certificates, client_context
from tests.support.network import Member, network

BILLING = Rights(read=("config/",), write=("billing/",))

_CERTIFICATE: ContextVar[Callable[[], Rights | None]] = ContextVar("rights", default=lambda: None)


class _Certified:
    """A stream with the rights of the task that has connected, as TLS would have found them."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self.rights = _CERTIFICATE.get()()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


async def _handshake(stream: Stream) -> Any:
    return _Certified(stream)


def enforce_rights(member: Member) -> None:
    """Let a member hold each new connection to the rights that ``certified`` has given it."""
    member.serve = Server(member.host, encrypt=_handshake).handle


@contextmanager
def certified(rights: Callable[[], Rights | None]) -> Iterator[None]:
    """Give these rights to the connections of this block, and of the tasks that it starts."""
    token = _CERTIFICATE.set(rights)
    try:
        yield
    finally:
        _CERTIFICATE.reset(token)


@asynccontextmanager
async def guarded(
    n: int = 3, jobs: Sequence[Job] = (settle,)
) -> AsyncIterator[tuple[list[Member], KV]]:
    """Run members that enforce rights and serve Settle, and a client with a full certificate."""
    async with network(n) as members, background_nursery() as nursery:
        for number, member in enumerate(members):
            enforce_rights(member)
            nursery.start_soon(Background(member.host, jobs, Random(number)).run)
        async with open_kv([each.address for each in members]) as admin:
            await trio.sleep(0.1)
            yield members, admin


@asynccontextmanager
async def limited(
    members: list[Member], rights: Rights = BILLING, **options: Any
) -> AsyncIterator[KV]:
    with certified(lambda: rights):
        async with open_kv([each.address for each in members], **options) as kv:
            with certified(lambda: None):
                yield kv


class TlsMember(NamedTuple):
    """A cluster of one member, whose certificates ``paxoskv cert`` has made in ``folder``."""

    folder: Path
    address: str
    certificates: Certificates
    server: Server

    def context(self, name: str) -> ssl.SSLContext:
        return client_context(*files_of(self.folder, name))

    def client(self, name: str) -> Any:
        return open_kv([self.address], ssl_context=self.context(name), timeout=60)


def files_of(folder: Path, name: str) -> tuple[Path, Path, Path]:
    return folder / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key"


def member_certificates(folder: Path, client_ca: str | None = "client-ca.pem") -> Certificates:
    host = "127.0.0.1"
    return Certificates(*files_of(folder, host), host, folder / client_ca if client_ca else None)


@asynccontextmanager
async def tls_member(
    folder: Path, client_ca: str | None = "client-ca.pem"
) -> AsyncIterator[TlsMember]:
    certificates = member_certificates(folder, client_ca)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    (identity,) = new_cluster([Address(*listeners[0].socket.getsockname())])
    server = Server(Host(identity, Memory()), encrypt=certificates.accept)
    async with background_nursery() as nursery:
        yield TlsMember(folder, await nursery.start(server.serve, listeners), certificates, server)


@asynccontextmanager
async def members_with(*certificates):
    """Run one member with real TLS for each certificate. Yield their hosts and addresses."""
    listeners = [await trio.open_tcp_listeners(0, host="127.0.0.1") for _ in certificates]
    identities = new_cluster([Address(*each.socket.getsockname()) for (each,) in listeners])
    hosts = [Host(each, Memory()) for each in identities]
    async with background_nursery() as nursery:
        async with trio.open_nursery() as starting:
            for host, sockets, tls in zip(hosts, listeners, certificates, strict=True):
                starting.start_soon(partial(start_member, nursery, host, sockets, None, tls=tls))
        yield hosts, [str(each.address) for each in identities]
