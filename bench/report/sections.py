"""The text and the tables of each workload in docs/figures.md, and the rows of the README."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from .summary import CPU_TIME, FAIRNESS, GAP, MEDIAN, THROUGHPUT, Line, Metric, latency

LATENCY: Final = "latency, median"
"""The title of a table of ``MEDIAN``."""


@dataclass(frozen=True)
class Section:
    """How a workload is presented.

    Attributes:
        title: the heading.
        text: the paragraph before the tables; a format string for the workload's first record.
        tables: the comparisons with other systems, by title. Without any, the section has a plain
            table of the workload's records.
        after: the paragraph after the tables.
    """

    title: str
    text: str = ""
    tables: Mapping[str, Sequence[Line]] = field(default_factory=dict)
    after: str = ""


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
    cases = list(zip(labels, ({}, {variant: True}), strict=True))
    return {
        title: [
            _call(workload, operation, callers, metric, label, client="trio", etcd="go", **case)
            for operation in ("set", "get")
            for label, case in cases
        ]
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
        "16 processes",
        "Each process makes one call at a time, like a worker of a web server, with the trio "
        "client or the blocking one (`sync`). etcd is called at its leader through aetcd, a "
        "Python client. For `update`, etcd runs a compare-and-set loop in Go, which calls all "
        "members.",
        {
            "throughput": _shared_key(THROUGHPUT) + _own_keys(THROUGHPUT),
            LATENCY: _own_keys(MEDIAN),
            # A median would hide the wait for a turn, because a turn has room for several writes.
            "latency, 99th percentile": _shared_key(latency("p99")),
            "CPU time per call: clients + members": [
                _process(each, CPU_TIME) for each in ("set", "get")
            ],
        },
        "CPU time limits these rates, and most of it is the client's. Processes that share a core "
        "run each call with cold caches, several times slower than in a loop, so the cost follows "
        "the amount of code and the number of wake-ups. With no leader, the client itself sends to "
        "three acceptors and waits for each in a task of the round's nursery, where etcd's client "
        "talks to one member. A call takes six frames, twelve task steps and up to three wake-ups. "
        "Over half of the client's time goes into trio's scheduler and system calls, and no "
        "function of paxoskv takes more than 3 % of it. Callers in one process share these costs; "
        "processes cannot.\n\n"
        "The largest single cost is the round's nursery, which paxoskv keeps by design. With "
        "callbacks in its place, `get` is about 35 % faster and `set` 15 %. Bypassing most of the "
        "validation and bookkeeping, in both client and acceptor, gains 15 to 20 %. Garbage "
        "collection and buffer sizes make no measurable difference. These bounds come from "
        "modified copies of the package, in 16 or more short runs interleaved with the original."
        "\n\n"
        "Writes to one key are sequential: each version needs its own round and an fsync on each "
        "acceptor, while etcd's leader orders many puts in one fsync. Combining the puts of "
        "different clients would leave them unsure of their versions if the combining client "
        "failed (R7). These callers write again at once, so a [write "
        "turn](how-it-works.md#write-turns) serves up to three versions, and the median latency "
        "hides the wait for the turn. Passing it on takes almost as long as a write. Longer turns "
        "would raise the throughput, but every other writer would wait longer, above all when a "
        "member fails.",
    ),
    "distance": Section(
        "Distance",
        "One caller. Every link has the given one-way delay, including the links between members. "
        "A paxoskv client needs one round trip to the acceptors, or two for a `set` while one of "
        "three is down. etcd needs one to its leader and one from there to a majority; a follower "
        "adds a third. An etcd client on the leader's own machine would need only one.",
        {
            f"{LATENCY}, etcd called at its leader": _distance("leader"),
            f"{LATENCY}, etcd called at a follower": _distance("follower"),
        },
    ),
    "calls": Section(
        "One process",
        "All callers share one client, which batches their calls. These runs last under a second, "
        "so they may miss a checkpoint: for writes, expect the [sustained "
        "rate](#sustained-writes). PySyncObj never syncs to disk. The echo has no consensus and "
        "no keys: it shows what a round trip and an fsync cost on this machine.",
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
        },
        "![Throughput and latency of writes by the number of callers](pictures/throughput.svg)",
    ),
    "stalls": Section(
        "Sustained writes",
        "64 callers in one process write new keys for {seconds:g} s, checkpoints included.",
        {
            "throughput": [_sustained(_OPERATIONS["set"], THROUGHPUT)],
            "latency": [
                _sustained("median", latency("median", 1)),
                _sustained("99.9th percentile", latency("p999", 1)),
                _sustained("maximum", latency("longest", 1)),
            ],
        },
    ),
    "duel": Section(
        "Contention on one key",
        "16 clients in 4 processes write the next version of one key: with `update`, and in the "
        "other systems by compare-and-set.",
        {
            "16 writers": [
                Line("throughput", THROUGHPUT, {"workload": "duel", "callers": 16}),
                Line("fairness (1 is even)", FAIRNESS, {"workload": "duel", "callers": 16}),
            ]
        },
        "![Throughput and fairness by the number of writers](pictures/duel.svg)",
    ),
    "lock": Section(
        "Lock handoff",
        "The time from the call that releases a lock until the next process holds it.",
        {LATENCY: [_handoff(2), _handoff(2, hold_ms=150), _handoff(8)]},
        "A handoff in paxoskv takes three round trips in sequence: the holder asks for the write "
        "turn, writes the release with an fsync on each acceptor, and commits it at the key's "
        "coordinator, which notifies the next holder. The turn keeps the release from duelling "
        "with clients that join the queue. Single runs of either system vary by about a quarter."
        "\n\n"
        "etcd's latency varies widely if a process has waited for less than 100 ms, as with two "
        "processes and a 20 ms hold. Its waiter watches the key ahead of it from a past revision, "
        "and etcd 3.4 serves such a watch only after a background loop, which runs every 100 ms, "
        "has caught it up. With 8 processes or a longer hold, that has happened before the lock is "
        "released.",
    ),
    "failover": Section(
        "Failover",
        "16 callers write, and one member gets SIGKILL or SIGSTOP. In a system with a leader it "
        "is the leader, and the election timeout is the default.",
        {
            "longest time without a write": [
                _failover(event, operation)
                for operation in ("put", "duel")
                for event in ("kill", "stop")
            ]
        },
    ),
    "degraded": Section(
        "One member down",
        "The steady state after a failure. paxoskv's fast path needs all three acceptors, so a "
        "write now takes two rounds. etcd has lost a follower.",
        _with_and_without("degraded", "down", ["all up", "one down"]),
    ),
    "tls": Section(
        "TLS",
        "Mutual TLS on every link, including the links between members.",
        _with_and_without("tls", "tls", ["plain", "TLS"]),
    ),
    "jobs": Section(
        "A job queue",
        "Ten live keys among {keys:,} deleted ones, under one prefix. They are listed directly "
        "after the last deletion, after a wait of {wait:g} s, and while 16 callers create and "
        "delete further jobs. etcd is listed through aetcd; by default it does not compact its "
        "history.",
        {
            f"`scan`: {LATENCY}": _listing("scan"),
            f"start of `watch_prefix`: {LATENCY}": _listing("watch"),
            "throughput of jobs, a write and a delete each": [
                Line("without listings", THROUGHPUT, {"workload": "jobs", "phase": "settled"}),
                Line("with listings", THROUGHPUT, {"workload": "jobs", "phase": "busy"}),
            ],
        },
    ),
    "fill": Section(
        "Filling a new cluster",
        "256 callers in one process write new keys. Afterwards the cluster counts as busy until "
        "its members together use less than 5 % of a core for 2 s.",
    ),
    "restart": Section(
        "Restarting a member",
        "One member is stopped cleanly and started again. Times after the start count from when "
        "it listens, and CPU time is that of all members. The cluster counts as busy until they "
        "together use less than 5 % of a core for 2 s. Throughput is that of 64 callers that "
        "write new keys for {seconds:g} s. In a full comparison, every member compares all its "
        "keys with those of every member, as after a reconfiguration or an upgrade.",
    ),
    "growth": Section(
        "With many keys",
        after="First reads are measured with all tables in the page cache, and with none. Without "
        "it, a key costs a disk read once the keys outgrow the acceptor's "
        "[own memory](storage.md#memory). The newest keys add nothing on disk: they are still in "
        "the journal, whose size is fixed. All these clusters run at the same time, so compare the "
        "columns with each other, and not with the other tables.",
    ),
    "members": Section("Replacing a member", "One of three is dead, and 16 callers keep writing."),
    "wrappers": Section("From threads and from asyncio", "The client's CPU time per call."),
}
"""The section of each workload, in the order of the page."""

HEADLINES: Final = {
    "throughput": [
        replace(line, name=name)
        for name, line in {
            "duel: `update` of one key, 16 processes": _process("duel", THROUGHPUT),
            "`put` of one key, 16 processes": _process("overwrite", THROUGHPUT),
            "`set` of a new key, 16 processes": _process("set", THROUGHPUT),
            "`get` of a cached key, 16 processes": _process("get", THROUGHPUT),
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
        }.items()
    ],
}
"""The tables of the README, by title."""
