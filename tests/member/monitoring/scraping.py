"""A client of the monitoring endpoints."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio
from prometheus_client.parser import text_string_to_metric_families

from bench.harness.cluster import Acceptor
from paxoskv._base.identity import Address, parse_address
from paxoskv.member.monitoring._health import Health
from paxoskv.member.monitoring._metrics import Metrics
from paxoskv.member.monitoring.exposition import Exposition
from paxoskv.member.server.server import Server
from paxoskv.net.tls import Certificates


class Page(NamedTuple):
    status: int
    text: str

    @property
    def samples(self) -> dict[str, float]:
        """The metrics, named as ``requests_total`` or, with labels, ``refusals_total:disk``."""
        return {
            ":".join([each.name.removeprefix("paxoskv_"), *each.labels.values()]): each.value
            for family in text_string_to_metric_families(self.text)
            for each in family.samples
        }


def endpoint(acceptor: Acceptor) -> Address:
    """Return where an acceptor has said that it serves its metrics."""
    (line,) = (each for each in acceptor.said if each.startswith("metrics at "))
    return parse_address(line.removeprefix("metrics at http://").removesuffix("/metrics"))


async def exchange(address: Address, request: bytes) -> bytes:
    """Send anything, and return all that comes back."""
    response = b""
    async with await trio.open_tcp_stream(*address) as stream:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(request)
            async for data in stream:
                response += data
    return response


async def get(address: Address, path: str) -> Page:
    """Get a page. Its status is 0 if the response was cut off."""
    response = await exchange(address, f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
    head, _, body = response.partition(b"\r\n\r\n")
    if b"Content-Length: %d\r\n" % len(body) not in head:
        return Page(0, "")
    _, status, _ = head.split(maxsplit=2)
    return Page(int(status), body.decode())


async def until(address: Address, path: str, condition: Callable[[Page], object]) -> Page:
    """Get a page again and again until it meets a condition."""
    page = None
    with trio.move_on_after(60):
        while not condition(page := await get(address, path)):  # noqa: ASYNC110
            await trio.sleep(0.1)
        return page
    raise AssertionError(f"{path} is still {page}")


def scrape(server: Server, directory: Path | None = None, tls: Certificates | None = None) -> Page:
    metrics = Metrics(server, Health(server.host, directory), tls)
    return Page(200, Exposition(metrics).page().body.decode())
