"""What ``--metrics`` adds to a gateway: ``/metrics``, ``/livez`` and ``/readyz``.

These pages need no token, so none shows a key, a token's name, or the text of an error.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from itertools import accumulate, product
from typing import Final, NoReturn

import trio
from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from paxoskv._version import __version__
from paxoskv.member.monitoring.endpoints import serve_pages
from paxoskv.member.monitoring.exposition import Exposition, gauge, labelled_gauge
from paxoskv.net.http import Response
from paxoskv.net.tls import Certificates

from .server import DURATION_BUCKETS, Gateway

_USUAL_RESPONSES: Final = dict.fromkeys(
    product(("GET", "PUT", "DELETE"), (200, 400, 403, 404, 413, 429, 500, 501)), 0
)
"""These series are exported from the start, as 0. If a series first appeared with a burst of
errors, Prometheus would see no increase, and no alert would fire."""


async def serve_metrics(
    gateway: Gateway,
    listeners: Sequence[trio.SocketListener],
    tls: Certificates | None = None,
    https: Certificates | None = None,
) -> NoReturn:
    """Answer scrapers and probes until cancelled. The caller closes the listeners.

    Args:
        tls, https: the gateway's certificates for the cluster, and for its own clients.
    """
    metrics = _GatewayMetrics(gateway, tls, https)

    def readyz() -> Response:
        if problem := metrics.problem():
            return Response(HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {problem}\n".encode())
        return Response(HTTPStatus.OK, b"ready\n")

    pages = {
        "/metrics": Exposition(metrics).page,
        "/livez": lambda: Response(HTTPStatus.OK, b"alive\n"),
        "/readyz": readyz,
    }
    await serve_pages(listeners, pages)


class _GatewayMetrics(Collector):
    def __init__(
        self, gateway: Gateway, tls: Certificates | None, https: Certificates | None
    ) -> None:
        self._gateway = gateway
        by_prefix = {"": tls, "https-": https}  # the prefixes of --cert and --https-cert
        self._certificates = {prefix: each for prefix, each in by_prefix.items() if each}

    def problem(self) -> str | None:
        """Return why the gateway is not ready, or None if it is."""
        # Open connections outlive a certificate, so the gateway's probes would not notice.
        for prefix, certificates in self._certificates.items():
            if certificates.expired() == "CA certificate":
                return "its CA certificate has expired (--ca)"
            if certificates.expired():
                return f"its certificate has expired (--{prefix}cert)"
        return None if self._gateway.is_ready else "no quorum answers, or the gateway is stopping"

    def collect(self) -> Iterator[Metric]:
        gateway = self._gateway
        counters, shares = gateway.counters, gateway.shares
        yield labelled_gauge("gateway_info", "The release.", "version", {__version__: 1})
        requests = CounterMetricFamily(
            "paxoskv_gateway_requests", "Requests that were answered.", labels=["method", "code"]
        )
        for (method, status), count in sorted((_USUAL_RESPONSES | counters.responses).items()):
            requests.add_metric([method, f"{status:d}"], count)
        yield requests
        bounds = [*map(str, DURATION_BUCKETS), "+Inf"]
        yield HistogramMetricFamily(
            "paxoskv_gateway_request_duration_seconds",
            "Time until the response was ready, without blocking queries.",
            buckets=[*zip(bounds, accumulate(counters.durations), strict=True)],
            sum_value=counters.seconds,
        )
        for name, meaning, value in (
            ("ready", "1 if /readyz succeeds.", self.problem() is None),
            ("connections", "Open connections of HTTP clients.", gateway.connections),
            ("connections_limit", "The most connections.", gateway.max_connections),
            ("requests_in_progress", "Requests other than blocking queries.", shares.requests.used),
            ("blocking_queries", "Blocking queries in progress.", shares.queries.used),
            ("watches", "Watches in the cluster, which equal queries share.", gateway.watches),
            ("buffered_bytes", "Large bodies of requests and responses.", shares.buffers.used),
        ):
            yield gauge(f"gateway_{name}", meaning, value)
        if self._certificates:
            yield from self._expiry()
            failed = any(each.reload_failed for each in self._certificates.values())
            yield gauge("certificate_reload_failed", "1 while changed files are rejected.", failed)

    def _expiry(self) -> Iterator[Metric]:
        """Yield the same metrics as a member does, so that one alert covers both."""
        for name, meaning, read in (
            ("expiry_timestamp_seconds", "The first expiry in the file.", Certificates.expiry),
            ("expires_soon", "1 if it is due for renewal.", Certificates.expires_soon),
        ):
            values = {
                prefix + file: value
                for prefix, certificates in self._certificates.items()
                for file, value in read(certificates).items()
            }
            yield labelled_gauge(f"certificate_{name}", meaning, "file", values)
