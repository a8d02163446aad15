"""Mutual TLS: both ends of a connection present certificates signed by a trusted CA.

This module keeps certificates current, and gives each connection its rights. Other packages also
import the handshakes of :mod:`._tls_handshake` from here.
"""

from __future__ import annotations

import math
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn
from weakref import WeakKeyDictionary, ref

import trio

from paxoskv._base.arguments import type_name
from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.rights import NO_RIGHTS, to_rights
from paxoskv._base.tasks import background_nursery, run_in_new_thread
from paxoskv.errors import ProtocolError

from ._tls_handshake import (
    ClientHandshake,
    OtherSpelling,
    ServerHandshake,
    accept,
    begins_tls,
    connect,
    refusal,
    serve_tls,
)
from ._tls_renewal import Renewal
from ._tls_stream import TLSStream
from ._x509 import Validity, fingerprint, read_validity
from .certificates import (
    Credentials,
    Files,
    client_context,
    describe_end,
    has_unknown_ca,
    is_among,
    is_due,
)
from .stream import Stream

__all__ = [
    "Certificates",
    "ClientHandshake",
    "OtherSpelling",
    "ServerHandshake",
    "accept",
    "begins_tls",
    "client_context",
    "connect",
    "connecting",
    "following_files",
    "refusal",
    "reloading_context",
    "serve_tls",
]

logger: Final = BackgroundLogger("paxoskv.wire.tls")

_EXPIRY_CHECK_INTERVAL: Final = 60.0
_EXPIRY_REMINDER_INTERVAL: Final = 3600.0
"""Seconds between certificate expiry checks, and between repetitions of the same warning."""

_MAX_CLIENT_WARNINGS: Final = 100
"""The most warnings about limited certificates in one ``_EXPIRY_REMINDER_INTERVAL``."""

_FILE_CHECK_INTERVAL: Final = 1.0
_FILES_SETTLED: Final = 2.0
"""Seconds between two looks at the certificate files, and for how long changed files must stay as
they are before they are loaded. Tools replace a certificate, its key and the CA one by one."""

_FILES_SETTLED_TO_CONNECT: Final = 0.1
"""The same for a client that is connecting. Its previous certificate may have just expired."""


class _Client(NamedTuple):
    """A client's name, root CA and validity. A limited certificate ends with any CA above it."""

    name: str
    root: bytes
    validity: Validity


class Certificates:
    """The certificate of a member, gateway or client, and its CAs.

    The arguments and errors are those of :class:`.Files` and :class:`.Credentials`. With
    ``loaded``, the files are not read at first. :meth:`watch` keeps them current.
    """

    def __init__(
        self,
        ca: Path | None,
        cert: Path,
        key: Path,
        host: str | None = None,
        client_ca: Path | None = None,
        *,
        loaded: Credentials | None = None,
    ) -> None:
        self._files, self._host = Files(ca, cert, key, client_ca), host
        self._credentials = loaded or Credentials.load(self._files, host)
        self._renewal = Renewal(lambda: self._credentials)
        self._reading_since = math.inf  # when the thread that reads the files began, if one runs
        self._admitted: set[ref[TLSStream]] = set()  # to abort if a CA is removed
        self._warned: tuple[list[str], float] = [], -math.inf  # last warnings, and their time
        self._clients: WeakKeyDictionary[TLSStream, _Client] = WeakKeyDictionary()
        self._client_warnings: dict[str, float] = {}  # when each was last logged
        self._rejection = ""  # why the last reload failed; "" if it did not

    async def watch(self) -> NoReturn:
        """Load the files whenever they have changed, and warn of expiry, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.watch_expiry)
            await self.follow_files()

    @trio.lowlevel.enable_ki_protection
    async def follow_files(self) -> NoReturn:
        """Load the files whenever they have changed, and renew connections, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._renewal.run)
            seen, unchanged_since = self._credentials.digest, trio.current_time()
            while True:
                await trio.sleep(_FILE_CHECK_INTERVAL)
                digest = await self._digest_in_thread()
                if digest != seen:
                    seen, unchanged_since = digest, trio.current_time()
                has_settled = trio.current_time() - unchanged_since >= _FILES_SETTLED
                # Rejected files are tried again and again: they may just not be valid yet.
                if has_settled and (digest != self._credentials.digest or self._rejection):
                    self.reload(repeat_warning=False)

    async def _digest_in_thread(self) -> bytes:
        """Hash the files. A file system that hangs must stop neither the process nor its exit."""
        async with trio.to_thread.current_default_thread_limiter():
            self._reading_since = trio.current_time()
            try:
                return await run_in_new_thread(self._files.digest, "paxoskv certificates")
            except RuntimeError:  # the system has no thread left, or the interpreter is ending
                return self._files.digest()
            finally:
                self._reading_since = math.inf

    async def refresh(self) -> None:
        """Load changed files now, unless they are still changing, or their file system hangs."""
        if trio.current_time() - self._reading_since > _FILE_CHECK_INTERVAL:
            return
        if (digest := self._files.digest()) != self._credentials.digest:
            await trio.sleep(_FILES_SETTLED_TO_CONNECT)
            if self._files.digest() == digest != self._credentials.digest:
                self.reload(repeat_warning=False)

    @property
    def reload_failed(self) -> bool:
        """Whether the files were rejected, so that earlier ones are still in force."""
        return bool(self._rejection)

    def reload(self, *, repeat_warning: bool = True) -> None:
        """Like :meth:`read`, but log the outcome instead of raising an error.

        Args:
            repeat_warning: whether to log a failure that is the same as the last one.
        """
        try:
            removed = self.read()
        except ValueError as error:
            if str(error) == self._rejection and not repeat_warning:
                return
            self._rejection = str(error)
            # Members and gateways were released with different words, which alerts may match.
            if self._host:
                logger.warning("the certificates are those from before: %s", error)
            else:
                logger.warning("keeps certificates from before: %s", error)
        else:
            self._rejection = ""
            closed = "; a CA was removed, so all connections are opened again" if removed else ""
            logger.info("read the certificates again: %s%s", self._files.cert, closed)
        self.warn_of_expiry()

    def read(self) -> bool:
        """Reload the files. New connections use the new certificates.

        If a CA is no longer trusted, all existing connections are aborted, incoming and outgoing.
        Peers that are still trusted reconnect. Removing a client CA aborts only its connections.

        Returns:
            Whether all connections were aborted.

        Raises:
            ValueError: a file is unusable. The previous certificates remain in use.
        """
        before, loaded = self._credentials, Credentials.load(self._files, self._host)
        loaded.check_can_replace(before)
        self._credentials = loaded
        self._renewal.wake()
        if loaded.rights != before.rights:
            logger.warning(
                "the rights in %s have changed; open connections keep the previous rights until "
                "they are opened again, which begins now",
                self._files.cert,
            )
        if revoked := before.client_cas - loaded.client_cas:
            logger.info("a client CA was removed, so its connections are closed")
            for stream, client in [*self._clients.items()]:
                if is_among(client.root, revoked):
                    stream.abort()
        if before.trusted <= loaded.trusted:
            return False
        admitted, self._admitted = self._admitted, set()
        for each in admitted.copy():
            if (distrusted := each()) is not None:
                distrusted.abort()
        return True

    def trusted(self) -> tuple[dict[bytes, str], dict[bytes, str]]:
        """Return the names of the CAs and the client CAs that are in force, by their fingerprints.

        A rejected file does not change them.
        """

        def named(cas: frozenset[bytes]) -> dict[bytes, str]:
            return {fingerprint(ca): read_validity(ca).name for ca in cas}

        return named(self._credentials.trusted), named(self._credentials.client_cas)

    def expired(self) -> str:
        """Return what has expired so that nobody can connect: see :meth:`.Credentials.expired`."""
        return self._credentials.expired()

    def expiry(self) -> dict[str, float]:
        """Return when the certificates in use expire: see :meth:`.Credentials.expiry`."""
        return self._credentials.expiry()

    def expires_soon(self) -> dict[str, bool]:
        """Return which files are due for renewal: see :meth:`.Credentials.expires_soon`."""
        return self._credentials.expires_soon()

    def client_expiry(self) -> set[tuple[str, Validity]]:
        """Return the names of the connected clients, with the validity of their certificates."""
        clients = self._clients.items()
        return {(each.name, each.validity) for stream, each in clients if not stream.is_closed}

    def warn_of_expiry(self, *, repeat_after: float = 0.0) -> None:
        """Log a warning for each certificate that has expired or expires soon.

        Args:
            repeat_after: the minimum interval between identical warnings, in seconds.
        """
        warnings, now = self._credentials.warnings(), trio.current_time()
        before, when = self._warned
        if warnings != before or now - when >= repeat_after:
            self._warned = warnings, now
            for warning in warnings:
                logger.warning("%s", warning)
        for stream, client in [*self._clients.items()]:
            if not stream.is_closed:
                self._warn_of_client_expiry(stream, client.validity)

    def _warn_of_client_expiry(self, stream: TLSStream, validity: Validity) -> None:
        if stream.rights is not None and is_due(validity, time.time()):
            self._warn_of_client(
                validity.name or stream.peer_name,
                f"{describe_end(validity)}, which closes its connections; renew it "
                f"({stream.rights})",
            )

    def _warn_of_client(self, name: str, problem: str) -> None:
        """Log a problem of a limited certificate, but not for each of its connections."""
        warning, now = f"the client certificate {name!r} {problem}", trio.current_time()
        recent = self._client_warnings = {
            each: when
            for each, when in self._client_warnings.items()
            if now - when < _EXPIRY_REMINDER_INTERVAL
        }
        if warning not in recent and len(recent) < _MAX_CLIENT_WARNINGS:
            recent[warning] = now
            logger.warning("%s", warning)

    async def watch_expiry(self) -> NoReturn:
        """Check for expiring certificates now and periodically, until cancelled."""
        while True:
            self.warn_of_expiry(repeat_after=_EXPIRY_REMINDER_INTERVAL)
            await trio.sleep(_EXPIRY_CHECK_INTERVAL)

    async def connect(self, stream: Stream, host: str) -> Stream:
        """Encrypt a new connection to a member. The errors are those of :func:`connect`."""
        admitted, credentials = self._admitted, self._credentials
        encrypted = await connect(credentials.client, stream, host)
        self._renewal.add(encrypted, host, credentials)
        return self._admit(encrypted, admitted)

    async def accept(self, stream: Stream) -> Stream:
        """Encrypt a new connection from a client. The errors are those of :func:`accept`."""
        admitted, credentials = self._admitted, self._credentials
        try:
            encrypted = await accept(credentials.server, stream)
        except ProtocolError as error:
            if not has_unknown_ca(error.__context__):
                raise
            why = "in neither --ca nor --client-ca"
            if not self._files.client_ca:
                why = "not in --ca, and this member has no --client-ca for limited certificates"
            raise ProtocolError(f"{error}; its CA is {why}") from None
        self._limit(encrypted, credentials)
        if not credentials.client_cas <= self._credentials.client_cas:  # during the handshake
            encrypted.abort()
        return self._admit(encrypted, admitted)

    def _limit(self, stream: TLSStream, credentials: Credentials) -> None:
        """Limit a client, unless its certificate is from the cluster's CA and names no rights."""
        try:
            rights, defect = to_rights(stream.peer_uris()), ""
        except ValueError as error:
            rights, defect = NO_RIGHTS, str(error)
        names_nothing = rights == NO_RIGHTS and not defect
        chain = stream.peer_chain()
        if not chain:
            raise ProtocolError("a resumed TLS session does not show its CA; begin a new one")
        is_of_cluster = not credentials.client_cas or is_among(chain[-1], credentials.trusted)
        if names_nothing and is_of_cluster:
            self._clients[stream] = _Client(stream.peer_name, chain[-1], read_validity(chain[0]))
            return
        validities = [*map(read_validity, chain)]
        first_to_end = min(validities, key=lambda each: each.end)
        stream.rights, stream.expires = rights, first_to_end.end
        self._clients[stream] = _Client(stream.peer_name, chain[-1], first_to_end)
        self._warn_of_client_expiry(stream, first_to_end)
        if defect:
            self._warn_of_client(stream.peer_name, f"has no rights: {defect}")

    def as_context(self) -> ssl.SSLContext:
        """Return a context that follows reloads: a client's, or an HTTPS server's without a CA."""
        context = _StandIn(ssl.PROTOCOL_TLS_CLIENT if self._files.ca else ssl.PROTOCOL_TLS_SERVER)
        context.certificates = self
        return context

    def _admit(self, stream: TLSStream, admitted: set[ref[TLSStream]]) -> Stream:
        """Track a connection whose handshake began while ``admitted`` was the current set."""
        if admitted is self._admitted:
            # A blocking caller may free the stream of its direct calls. The callback of a `WeakSet`
            # is Python code, so a Ctrl-C could be raised in it, where Python would ignore it.
            admitted.add(ref(stream, admitted.discard))
        else:  # a CA was removed during the handshake
            stream.abort()
        return stream


class _StandIn(ssl.SSLContext):
    """An ``SSLContext`` in name only, which always uses the latest :class:`Certificates`.

    ``open_kv`` and the HTTP server take a context once, when they start. But a CA cannot be removed
    from a real context, so each reload makes new contexts, and this object delegates to them.
    """

    certificates: Certificates

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Begin a server's connection. For a client's, see :func:`connecting`."""
        return self.certificates._credentials.server.wrap_bio(*args, **kwargs)


class _ClientFiles(ssl.SSLContext):
    """An ``SSLContext`` in name only, from which each client gets its own :class:`Certificates`.

    Clients cannot share those: they may run in different threads, or on both sides of a fork.
    """

    latest: Certificates

    def get_ca_certs(self, binary_form: bool = False) -> Any:
        """Return the CAs that are trusted now."""
        return self.latest._credentials.client.get_ca_certs(binary_form)

    def new_handshake(self) -> _ReloadingHandshake:
        """Start from the last usable files, because a forked child may find them half written."""
        loaded = self.latest._credentials
        ca, cert, key, _ = loaded.files
        self.latest = own = Certificates(ca, cert, key, loaded=loaded)
        return _ReloadingHandshake(own)


@dataclass(frozen=True)
class _ReloadingHandshake:
    """A :data:`ClientHandshake` that presents the current files."""

    certificates: Certificates

    async def __call__(self, stream: Stream, host: str) -> Stream:
        await self.certificates.refresh()
        return await self.certificates.connect(stream, host)


def reloading_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext:
    """Return an ``ssl_context`` for paxoskv's clients, with which they follow these files.

    Raises:
        ValueError: a file is unusable. The message names it.
    """
    context = _ClientFiles(ssl.PROTOCOL_TLS_CLIENT)
    context.latest = Certificates(ca, cert, key)
    return context


def file_warnings(context: ssl.SSLContext | None) -> list[str]:
    """Return the :meth:`.Credentials.warnings` of a :func:`reloading_context`; none for others."""
    return context.latest._credentials.warnings() if isinstance(context, _ClientFiles) else []


@asynccontextmanager
async def following_files(encrypt: ClientHandshake | None) -> AsyncIterator[None]:
    """During a block, let the files of a :func:`reloading_context` reach open connections too."""
    if isinstance(encrypt, _ReloadingHandshake):
        async with background_nursery() as nursery:
            nursery.start_soon(encrypt.certificates.follow_files)
            yield
    else:
        yield


def connecting(context: ssl.SSLContext | None) -> ClientHandshake | None:
    """Return the function that encrypts a client's connections; None if there is no context.

    Raises:
        TypeError: ``context`` is not an ``ssl.SSLContext``.
        ValueError: it is a server-side context.
    """
    if context is None:
        return None
    if not isinstance(context, ssl.SSLContext):
        raise TypeError(f"ssl_context must be an ssl.SSLContext, not {type_name(context)}")
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        raise ValueError("ssl_context is for servers; create one with ssl.create_default_context()")
    if isinstance(context, _StandIn):
        return context.certificates.connect
    if isinstance(context, _ClientFiles):
        return context.new_handshake()
    return partial(connect, context)
