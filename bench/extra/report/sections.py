"""The tables of each workload, and the rows of `headlines`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from bench.report.summary import CPU_TIME, FAIRNESS, GAP, MEDIAN, THROUGHPUT, Line, Metric, latency

LATENCY: Final = "latency, median"
"""The title of a table of ``MEDIAN``."""


@dataclass(frozen=True)
class Section:
    """How a workload is presented.

    Attributes:
        tables: the comparisons with other systems, by title. Without any, it has a plain table.
        sizes: a line before them: a format string for the workload's first record.
    """

    tables: Mapping[str, Sequence[Line]] = field(default_factory=dict)
    sizes: str = ""


_OPERATIONS: Final = {
    "set": "`set` of a new key",
    "put": "`put` of a new key",
    "get": "`get` of a cached key",
    "first": "`get` of an uncached key",
    "overwrite": "`put` of one shared key",
    "duel": "`update` of one shared key",
}


def _call(
    workload: str, operation: str, callers: int, metric: Metric, detail: str = "", **variant: Any
) -> Line:
    """Return the line of an operation. With ``etcd``, the variant also names etcd's client."""
    theirs = {"client": variant.pop("etcd")} if "etcd" in variant else {}
    wanted = {"workload": workload, "operation": operation, "callers": callers, **variant}
    return Line(", ".join(filter(None, [_OPERATIONS[operation], detail])), metric, wanted, theirs)


def _process(operation: str, metric: Metric, client: str = "trio") -> Line:
    etcd = "go" if operation == "duel" else "aetcd"
    return _call("processes", operation, 16, metric, client, client=client, etcd=etcd)


def _own_keys(metric: Metric) -> list[Line]:
    return [_process(each, metric, api) for each in ("set", "get") for api in ("trio", "sync")]


def _shared_key(metric: Metric) -> list[Line]:
    return [_process("duel", metric), _process("overwrite", metric)]


def _ordinary(operation: str, description: str, metric: Metric = CPU_TIME) -> Line:
    wanted = {"workload": "ordinary", "operation": operation, "client": "trio"}
    return Line(f"`{operation}`: {description}", metric, wanted, {"client": "aetcd"})


def _delayed(operation: str, delay: int, etcd: str = "leader", **variant: bool) -> Line:
    detail = f"{delay} ms links{', one member down' if variant else ''}"
    return _call(
        "distance",
        operation,
        1,
        MEDIAN,
        detail,
        client="trio",
        etcd=etcd,
        delay_ms=delay,
        **variant,
    )


def _distance(etcd: str) -> list[Line]:
    return [
        *(_delayed(operation, delay, etcd) for delay in (1, 20) for operation in ("set", "get")),
        *(_delayed(operation, 20, etcd, down=True) for operation in ("set", "get")),
    ]


def _with_and_without(workload: str, variant: str, labels: Sequence[str]) -> dict[str, list[Line]]:
    def both(operation: str, callers: int, metric: Metric) -> tuple[Line, Line]:
        call = partial(_call, workload, operation, callers, metric, client="trio", etcd="go")
        return call(labels[0]), call(labels[1], **{variant: True})

    return {
        title: [line for operation in ("set", "get") for line in both(operation, callers, metric)]
        for title, callers, metric in (
            (f"{LATENCY}, one caller", 1, MEDIAN),
            ("throughput, 64 callers in one process", 64, THROUGHPUT),
        )
    }


def _sustained(name: str, metric: Metric) -> Line:
    return Line(name, metric, {"workload": "stalls"})


def _handoff(callers: int, **variant: int) -> Line:
    name = f"{callers} processes, lock held for {variant.get('hold_ms', 20)} ms"
    return Line(name, MEDIAN, {"workload": "lock", "callers": callers, **variant})


def _failover(event: str, operation: str) -> Line:
    happened = "killed" if event == "kill" else "stopped"
    keys = "one shared key" if operation == "duel" else "separate keys"
    wanted = {"workload": "failover", "event": event, "operation": operation}
    return Line(f"member {happened}, {keys}", GAP, wanted)


def _listing(name: str) -> list[Line]:
    phases = {
        "fresh": "no deleted keys",
        "recent": "directly after the last deletion",
        "settled": "after the wait",
        "busy": "while deletions go on",
    }
    return [
        Line(label, latency(name), {"workload": "jobs", "phase": phase})
        for phase, label in phases.items()
    ]


SECTIONS: Final = {
    "processes": Section(
        {
            "throughput": _shared_key(THROUGHPUT) + _own_keys(THROUGHPUT),
            LATENCY: _own_keys(MEDIAN),
            # A median would hide the wait for a turn, because a turn has room for several writes.
            "latency, 99th percentile": _shared_key(latency("p99")),
            "CPU time per call: clients + members": [
                _process(each, CPU_TIME) for each in ("set", "get")
            ],
        }
    ),
    "ordinary": Section(
        {
            "CPU time: clients + members": [
                _ordinary("exclusive", "compare-and-set of a new key"),
                _ordinary("put-shared", "`put` with a stale cache"),
                _ordinary("put-dict", "`put` of a 9 KB dict; etcd: as JSON"),
                _ordinary("get-many-100", "`get_many` of 100 uncached keys"),
                _ordinary("scan-limit-10", "`scan` for 10 keys"),
                _ordinary("scan-limit-10-disk", "written twice, from disk"),
                _ordinary("scan-10k", "`scan` of 10,000 keys, per key"),
                _ordinary("scan-10k-disk", "written twice, from disk, per key"),
            ],
            LATENCY: [_ordinary("watch-1", "from a lone write to its watcher", MEDIAN)],
        }
    ),
    "distance": Section(
        {
            f"{LATENCY}, etcd called at its leader": _distance("leader"),
            f"{LATENCY}, etcd called at a follower": _distance("follower"),
        }
    ),
    "calls": Section(
        {
            f"{LATENCY}, one caller": [
                _call("calls", operation, 1, MEDIAN) for operation in ("set", "put", "get")
            ],
            "peak throughput": [
                _call("calls", operation, callers, THROUGHPUT, f"{callers} callers")
                for operation in ("set", "put", "get", "first")
                for callers in (64, 256)
                if (operation, callers) != ("first", 256)
            ],
            "CPU time per call, 64 callers: client + members": [
                _call("calls", operation, 64, CPU_TIME) for operation in ("set", "put", "get")
            ],
        }
    ),
    "stalls": Section(
        {
            "throughput": [_sustained(_OPERATIONS["set"], THROUGHPUT)],
            "latency": [
                _sustained("median", MEDIAN),
                _sustained("99.9th percentile", latency("p999")),
                _sustained("maximum", latency("longest")),
            ],
        },
        "For {seconds:g} s:",
    ),
    "duel": Section(
        {
            "16 writers": [
                Line(name, metric, {"workload": "duel", "callers": 16})
                for name, metric in (("throughput", THROUGHPUT), ("fairness (1 is even)", FAIRNESS))
            ]
        }
    ),
    "lock": Section({LATENCY: [_handoff(2), _handoff(2, hold_ms=150), _handoff(8)]}),
    "failover": Section(
        {
            "longest time without a write": [
                _failover(event, operation)
                for operation in ("put", "duel")
                for event in ("kill", "stop")
            ]
        }
    ),
    "degraded": Section(_with_and_without("degraded", "down", ["all up", "one down"])),
    "tls": Section(_with_and_without("tls", "tls", ["plain", "TLS"])),
    "jobs": Section(
        {
            f"`scan`: {LATENCY}": _listing("scan"),
            f"start of `watch_prefix`: {LATENCY}": _listing("watch"),
            "throughput of jobs, a write and a delete each": [
                Line("without listings", THROUGHPUT, {"workload": "jobs", "phase": "settled"}),
                Line("with listings", THROUGHPUT, {"workload": "jobs", "phase": "busy"}),
            ],
        },
        "With {keys:,} deleted keys:",
    ),
    "stored": Section(sizes="With {keys:,} keys:"),
    **dict.fromkeys(("fill", "restart", "growth", "members", "wrappers", "backup"), Section()),
}
"""The section of each workload."""

HEADLINES: Final = {
    "throughput": [
        replace(line, name=name)
        for name, line in {
            "`put` of one key, 16 processes": _process("overwrite", THROUGHPUT),
            "`set` of a new key, 16 processes": _process("set", THROUGHPUT),
            "the same `set` with `paxoskv.sync`": _process("set", THROUGHPUT, "sync"),
            "`get` of a cached key, 16 processes": _process("get", THROUGHPUT),
            "the same `get` with `paxoskv.sync`": _process("get", THROUGHPUT, "sync"),
            "`set` of a new key, 64 callers in 1 process, sustained": _sustained("", THROUGHPUT),
        }.items()
    ],
    "latency": [
        replace(line, name=name)
        for name, line in {
            "`set`, 20 ms on every link, etcd called at its leader": _delayed("set", 20),
            "`set`, loopback": _call("calls", "set", 1, MEDIAN),
            "lock handoff, 8 processes": _handoff(8),
            "longest write gap when a member (etcd: the leader) is killed": _failover(
                "kill", "put"
            ),
            "`set` while one member is down, loopback": _call(
                "degraded", "set", 1, MEDIAN, client="trio", etcd="go", down=True
            ),
        }.items()
    ],
}
"""The tables of `headlines`, by title."""
