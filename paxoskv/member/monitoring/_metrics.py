"""The metrics of an acceptor. They are read from its state when somebody asks for them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate

from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from paxoskv._version import __version__
from paxoskv.errors import StoreError
from paxoskv.member.acceptor.counters import BUCKETS, Histogram
from paxoskv.member.acceptor.usage import MAX_NAMES, label_for
from paxoskv.member.server.server import Server
from paxoskv.net.certificates import is_due
from paxoskv.net.tls import Certificates

from ._health import Health
from .exposition import gauge, labelled_counter, labelled_gauge


class Metrics(Collector):
    """Collects the metrics of one acceptor.

    Args:
        server: the acceptor.
        certificates: its certificates, if it has any.
    """

    def __init__(self, server: Server, health: Health, certificates: Certificates | None) -> None:
        self._server = server
        self._host = server.host
        self._health = health
        self._certificates = certificates

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics, apart from those of the process."""
        yield from self._membership()
        yield from self._clients()
        yield from self._usage()
        yield from self._storage()
        yield labelled_counter(
            "background_failures",
            "Failed attempts of background work, which is retried.",
            "task",
            self._host.counters.failures,
        )
        yield from _certificate_metrics(self._certificates)

    def _membership(self) -> Iterator[Metric]:
        identity, epoch, health = self._host.identity, self._host.membership.epoch, self._health
        info = GaugeMetricFamily(
            "paxoskv_info",
            "The release and the identity of this acceptor.",
            labels=["version", "cluster_id", "acceptor_id"],
        )
        info.add_metric([__version__, identity.cluster.hex(), identity.acceptor.hex()], 1)
        yield info
        yield from _readiness(is_ready=health.problem() is None, is_blank=False)
        yield CounterMetricFamily(
            "paxoskv_replacements",
            "Members that this process has replaced, because it started on an empty volume.",
            health.joining.count if health.joining else 0,
        )
        yield gauge("serving", "0 while the disk makes it refuse requests.", health.serves())
        yield gauge("members", "Members of the cluster.", len(epoch.all_members))
        yield gauge(
            "members_reachable",
            "Members that answer this acceptor, counting itself.",
            len(health.reachable()),
        )
        yield gauge(
            "reconfiguring", "1 during a change of the members.", self._host.is_reconfiguring()
        )
        is_caught_up = self._host.hooks.is_caught_up()
        yield gauge("caught_up", "1 if it has learned what it missed.", is_caught_up)
        # A replaced acceptor that still runs at its successor's address is a fault.
        is_listed = identity.address in epoch.all_members.values()
        is_removed = self._host.membership.is_removed and not is_listed
        yield gauge("removed", "1 if it and its address have left the cluster.", is_removed)
        yield labelled_gauge(
            "join_keys_done",
            "Keys that a new member has compared or copied in its current phase.",
            "phase",
            {join.phase.value: join.keys_done or 0} if (join := health.join_progress()) else {},
        )

    def _clients(self) -> Iterator[Metric]:
        counters, now = self._host.counters, self._server.statistics()
        yield CounterMetricFamily(
            "paxoskv_requests", "Requests from clients and members.", counters.requests
        )
        yield CounterMetricFamily(
            "paxoskv_conflicts", "Prepare and Accept requests that it refused.", counters.conflicts
        )
        yield CounterMetricFamily(
            "paxoskv_abandoned_writes",
            "Writes of transactions that it has finished or undone, because their client was late.",
            counters.abandoned_writes,
        )
        yield labelled_counter(
            "refusals",
            "Connections that were refused or closed.",
            "reason",
            {reason.value: count for reason, count in counters.refusals.items()},
        )
        yield gauge("connections", "Open connections of clients and members.", now.connections)
        yield gauge("connections_limit", "Connections allowed.", self._server.max_connections)
        yield gauge("buffered_bytes", "Unfinished requests and unsent replies.", now.held_bytes)
        yield gauge("watches", "Watches of keys and prefixes that wait.", now.watches)
        yield gauge(
            "remembered_winners_seconds",
            "How far back it can tell a delayed write whether it has happened.",
            self._host.winners.reach(),
        )
        yield gauge(
            "remembered_versions_seconds",
            "How far back it can give a watch the versions that a key has dropped.",
            self._host.watches.recent.reach(),
        )

    def _usage(self) -> Iterator[Metric]:
        totals = self._host.counters.usage.totals
        yield labelled_counter(
            "client_requests",
            "Requests, by the name in the client's certificate, or by its host.",
            "client",
            {name: each.requests for name, each in totals.items()},
        )
        yield labelled_counter(
            "client_written_bytes",
            "Bytes that those requests have added to the journal.",
            "client",
            {name: each.written for name, each in totals.items()},
        )
        text = "How long clients have waited here for their turn to write a contended key."
        yield _histogram("turn_wait_seconds", text, self._host.counters.turn_waits)

    def _storage(self) -> Iterator[Metric]:
        text = "Latency of writing and syncing a record of the journal."
        yield _histogram("fsync_duration_seconds", text, self._host.counters.syncs)
        record = self._host.scrub_record
        yield gauge("store_damaged", "1 if it has found damage: replace it.", record.is_damaged)
        yield gauge(
            "scrub_completed_timestamp_seconds",
            "When it last finished reading its whole store without an error; 0: never.",
            record.completed,
        )
        with suppress(StoreError):  # the other metrics matter most when the disk fails
            keys, size = self._host.statistics()
            yield gauge("keys", "Keys that this acceptor stores.", keys)
            yield gauge("store_bytes", "Size of the store on disk, without the journal.", size)
            reserve = self._host.reserve()
            yield gauge("disk_reserve_bytes", "With less free, it is short of space.", reserve)
        yield gauge(
            "disk_space_short", "1 while it asks clients to add no data.", self._host.space.is_short
        )
        if space := self._health.space():
            yield gauge("disk_size_bytes", "Size of the directory's file system.", space.total)
            yield gauge("disk_free_bytes", "Free space on that file system.", space.free)


class BlankMetrics(Collector):
    """Collects the metrics of a member that has no data directory yet."""

    def __init__(self, certificates: Certificates | None) -> None:
        self._certificates = certificates

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics, apart from those of the process."""
        yield from _readiness(is_ready=False, is_blank=True)
        yield from _certificate_metrics(self._certificates)


def _readiness(*, is_ready: bool, is_blank: bool) -> Iterator[Metric]:
    yield gauge("ready", "1 if /readyz succeeds.", is_ready)
    yield gauge("blank", "1 while its volume is empty, and it waits for a cluster.", is_blank)


def _certificate_metrics(certificates: Certificates | None) -> Iterator[Metric]:
    if certificates is not None:
        yield labelled_gauge(
            "certificate_expiry_timestamp_seconds",
            "When the first certificate in the file of --cert, --ca or --client-ca expires.",
            "file",
            certificates.expiry(),
        )
        yield labelled_gauge(
            "certificate_expires_soon",
            "1 if a certificate in that file is due for renewal.",
            "file",
            certificates.expires_soon(),
        )
        failed = certificates.reload_failed
        yield gauge("certificate_reload_failed", "1 while changed files are rejected.", failed)
        yield from _client_certificate_metrics(certificates)


def _client_certificate_metrics(certificates: Certificates) -> Iterator[Metric]:
    """Yield the most urgent certificate of each name, for the most urgent ``MAX_NAMES`` names."""
    now = time.time()
    connected = {(name, each.end, is_due(each, now)) for name, each in certificates.client_expiry()}
    ends: dict[str, float] = {}
    due: dict[str, bool] = {}
    for name, end, is_soon in sorted(connected, key=lambda each: (not each[2], each[1])):
        if (label := label_for(name)) not in ends and len(ends) < MAX_NAMES:
            ends[label], due[label] = end, is_soon
    for name, meaning, values in (
        ("expiry_timestamp_seconds", "When the certificate of a connected client expires.", ends),
        ("expires_soon", "1 if that certificate is due for renewal.", due),
    ):
        yield labelled_gauge(f"client_certificate_{name}", meaning, "client", values)


def _histogram(name: str, text: str, durations: Histogram) -> Metric:
    buckets = zip([*map(str, BUCKETS), "+Inf"], accumulate(durations.counts), strict=True)
    return HistogramMetricFamily(f"paxoskv_{name}", text, [*buckets], durations.seconds)
