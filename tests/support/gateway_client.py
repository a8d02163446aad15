"""A small client of Consul's HTTP API. It neither retries nor hides a status."""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import h11
import trio

from bench.harness.cluster import Address


class Reply(NamedTuple):
    """A response. ``consul_index`` is its ``X-Consul-Index``, or 0."""

    status: int
    body: bytes
    consul_index: int = 0

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def pairs(self) -> list[dict[str, Any]]:
        """The keys that a GET has found, with their fields."""
        return [] if self.status == 404 else list(self.json)

    @property
    def values(self) -> dict[str, bytes]:
        """The keys that a GET has found, with their values."""
        return {pair["Key"]: base64.b64decode(pair["Value"] or "") for pair in self.pairs}


class Endpoint(NamedTuple):
    """Where a server listens, the token to show it, and the TLS context if it speaks HTTPS."""

    address: Address
    token: str = ""
    context: ssl.SSLContext | None = None

    @property
    def url(self) -> str:
        return f"{'https' if self.context else 'http'}://{self.address}"

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Connection]:
        """Open a connection.

        Raises:
            OSError: there is no connection, or it ends before the response does.
        """
        tcp = await trio.open_tcp_stream(*self.address)
        stream: trio.abc.Stream = tcp
        if self.context:
            host = self.address.host
            stream = trio.SSLStream(tcp, self.context, server_hostname=host, https_compatible=True)
        try:
            yield Connection(self, stream)
        except (trio.BrokenResourceError, h11.RemoteProtocolError) as error:
            raise ConnectionError(f"{self.url}: {error}") from error
        finally:
            tcp.socket.close()

    async def call(self, method: str, path: str, body: object = b"") -> Reply:
        """Send a request on a connection of its own. See :meth:`Connection.call`."""
        async with self.connect() as connection:
            return await connection.call(method, path, body)


class Connection:
    """Carries one request at a time."""

    def __init__(self, endpoint: Endpoint, stream: trio.abc.Stream) -> None:
        self._endpoint = endpoint
        self._stream = stream
        self._http = h11.Connection(h11.CLIENT)

    async def call(self, method: str, path: str, body: object = b"") -> Reply:
        """Request ``/v1/PATH``, and return the response. A body other than bytes goes as JSON."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = [("Host", str(self._endpoint.address)), ("Content-Length", str(len(data)))]
        if self._endpoint.token:
            headers.append(("X-Consul-Token", self._endpoint.token))
        if self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
        head = self._http.send(h11.Request(method=method, target=f"/v1/{path}", headers=headers))
        with suppress(trio.BrokenResourceError):  # Consul refuses a long body without reading it
            await self._stream.send_all(head + self._http.send(h11.Data(data)))
        self._http.send(h11.EndOfMessage())
        return await self._reply()

    async def _reply(self) -> Reply:
        status, body, index = 0, bytearray(), 0
        while True:
            match event := self._http.next_event():
                case h11.Response():
                    status = event.status_code
                    index = int(dict(event.headers).get(b"x-consul-index", 0))
                case h11.Data():
                    body += event.data
                case h11.EndOfMessage():
                    return Reply(status, bytes(body), index)
                case _:
                    self._http.receive_data(bytes(await self._stream.receive_some()))
