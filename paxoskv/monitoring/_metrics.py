"""The metrics of an acceptor. They are read from its state when somebody asks for them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from http import HTTPStatus
from itertools import accumulate
from typing import Final

import trio
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from .._base.http import Response
from .._version import __version__
from ..acceptor.counters import SYNC_BUCKETS
from ..errors import StoreError
from ..server.server import Server
from ..wire.tls import Certificates
from ._health import Health

MAX_PAGE_AGE: Final = 0.5
"""For so many seconds, scrapes get the same page: making one holds up clients for milliseconds."""

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"  # which every scraper reads


class Metrics(Collector):
    """Collects the metrics of one acceptor.

    Args:
        server: the acceptor.
        health: its health.
        certificates: its certificates, if it has any.
    """

    def __init__(self, server: Server, health: Health, certificates: Certificates | None) -> None:
        self._server = server
        self._host = server.host
        self._health = health
        self._certificates = certificates
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(namespace="paxoskv", registry=self._registry)
        self._page = b""
        self._made = -math.inf

    def page(self) -> Response:
        """Return all metrics in the text format of Prometheus."""
        if trio.current_time() - self._made >= MAX_PAGE_AGE:
            self._page = generate_latest(self._registry)
            self._made = trio.current_time()
        return Response(HTTPStatus.OK, self._page, _CONTENT_TYPE)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics, apart from those of the process."""
        yield from self._membership()
        yield from self._clients()
        yield from self._storage()
        yield _counters(
            "background_failures",
            "Failed attempts of background work, which is retried.",
            "task",
            self._host.counters.failures,
        )
        if self._certificates is not None:
            expiry = GaugeMetricFamily(
                "paxoskv_certificate_expiry_timestamp_seconds",
                "When the first certificate in the file of --cert or --ca expires.",
                labels=["file"],
            )
            for file, end in self._certificates.expiry().items():
                expiry.add_metric([file], end)
            yield expiry

    def _membership(self) -> Iterator[Metric]:
        identity, epoch, health = self._host.identity, self._host.membership.epoch, self._health
        info = GaugeMetricFamily(
            "paxoskv_info",
            "The release and the identity of this acceptor.",
            labels=["version", "cluster_id", "acceptor_id"],
        )
        info.add_metric([__version__, identity.cluster.hex(), identity.acceptor.hex()], 1)
        yield info
        yield _gauge("ready", "1 if /readyz succeeds.", health.problem() is None)
        yield _gauge("serving", "0 while the disk makes it refuse requests.", health.serves())
        yield _gauge("members", "Members of the cluster.", len(epoch.all_members))
        yield _gauge(
            "members_reachable",
            "Members that answer this acceptor, counting itself.",
            len(health.reachable()),
        )
        yield _gauge("reconfiguring", "1 during a change of the members.", bool(epoch.coming))

    def _clients(self) -> Iterator[Metric]:
        counters, now = self._host.counters, self._server.statistics()
        yield CounterMetricFamily(
            "paxoskv_requests", "Requests from clients and members.", counters.requests
        )
        yield CounterMetricFamily(
            "paxoskv_conflicts", "Prepare and Accept requests that it refused.", counters.conflicts
        )
        yield _counters(
            "refusals",
            "Connections that were refused or closed.",
            "reason",
            {reason.value: count for reason, count in counters.refusals.items()},
        )
        yield _gauge("connections", "Open connections of clients and members.", now.connections)
        yield _gauge("connections_limit", "The most connections.", self._server.max_connections)
        yield _gauge("buffered_bytes", "Unfinished requests and unsent replies.", now.held_bytes)
        yield _gauge("watches", "Watches of keys and prefixes that wait.", now.watches)

    def _storage(self) -> Iterator[Metric]:
        counters = self._host.counters
        bounds = [*map(str, SYNC_BUCKETS), "+Inf"]
        yield HistogramMetricFamily(
            "paxoskv_fsync_duration_seconds",
            "Latency of writing and syncing a record of the journal.",
            buckets=[*zip(bounds, accumulate(counters.syncs), strict=True)],
            sum_value=counters.sync_seconds,
        )
        with suppress(StoreError):  # the other metrics matter most when the disk fails
            keys, size = self._host.statistics()
            yield _gauge("keys", "Keys that this acceptor stores.", keys)
            yield _gauge("store_bytes", "Size of the store on disk, without the journal.", size)
        if space := self._health.space():
            yield _gauge("disk_size_bytes", "Size of the directory's file system.", space.total)
            yield _gauge("disk_free_bytes", "Free space on that file system.", space.free)


def _gauge(name: str, meaning: str, value: float) -> Metric:
    return GaugeMetricFamily(f"paxoskv_{name}", meaning, value)


def _counters(name: str, meaning: str, label: str, counts: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(f"paxoskv_{name}", meaning, labels=[label])
    for value, count in counts.items():
        family.add_metric([value], count)
    return family
