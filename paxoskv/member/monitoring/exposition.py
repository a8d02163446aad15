"""The page ``/metrics`` of any server: its own metrics, and those of its process."""

from __future__ import annotations

import math
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import trio
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from paxoskv.net.http import Response

MAX_PAGE_AGE: Final = 0.5
"""How many seconds a page is reused. Rendering one holds up clients for milliseconds."""

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"  # which every scraper reads


class Exposition:
    """Renders the metrics of some collectors, and those of the process."""

    def __init__(self, *collectors: Collector) -> None:
        self._registry = CollectorRegistry()
        for collector in collectors:
            self._registry.register(collector)
        # Stock dashboards expect `process_*`; alert rules in use rely on `paxoskv_process_*`.
        for namespace in "", "paxoskv":
            ProcessCollector(namespace=namespace, registry=self._registry)
        self._page = b""
        self._made = -math.inf

    def page(self) -> Response:
        """Return all metrics in the text format of Prometheus."""
        if trio.current_time() - self._made >= MAX_PAGE_AGE:
            self._page = generate_latest(self._registry)
            self._made = trio.current_time()
        return Response(HTTPStatus.OK, self._page, _CONTENT_TYPE)


def gauge(name: str, meaning: str, value: float) -> Metric:
    """Return the gauge ``paxoskv_NAME``."""
    return GaugeMetricFamily(f"paxoskv_{name}", meaning, value)


def labelled_gauge(name: str, meaning: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return the gauge ``paxoskv_NAME``, with a sample for each value of a label."""
    return _filled(GaugeMetricFamily(f"paxoskv_{name}", meaning, labels=[label]), values)


def labelled_counter(name: str, meaning: str, label: str, counts: Mapping[str, int]) -> Metric:
    """Return the counter ``paxoskv_NAME_total``, with a sample for each value of a label."""
    return _filled(CounterMetricFamily(f"paxoskv_{name}", meaning, labels=[label]), counts)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, values: Mapping[str, float]) -> Metric:
    for label, value in values.items():
        family.add_metric([label], value)
    return family
