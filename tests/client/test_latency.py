"""The estimate of latency, and the timers that follow from it. Times are in milliseconds."""

from __future__ import annotations

import pytest

from paxoskv.client.latency import MAX_BACKOFF, Latency

NEAR = "r1 w1 " * 50

# The events are reads, writes, and the distances of a quorum. Then follow the two estimates.
TABLE = {
    "a new client assumes that the members are near": ("", 1, 1),
    "the first round counts at once": ("r150", 150, 150),
    "a first round that has stalled is soon forgotten": ("r2000 r1", 1.8, 1.8),
    "one stall barely counts": (NEAR + "w2000", 1.9, 1.9),
    "two slow rounds in a row count at once": (NEAR + "r90 r80", 80, 80),
    "one quick round ends that": (NEAR + "r90 r80 r1", 3.2, 3.2),
    "one quick round does not hide a distance": ("r80 " * 99 + "r0", 70, 70),
    "reads do not hide a slow disk": ("w20 " + "r1 " * 99, 1, 20),
    "reads end the stall of two writes": (NEAR + "w2000 w2000 " + "r1 " * 99, 1, 4.5),
    "a first write during an outage counts only in part": ("w5000 " + "r1 " * 99, 1, 188.5),
    "a client that has measured no round knows its distance": ("d150", 150, 150),
    "the loss of a near member raises the estimate": ("w76 d244", 244, 244),
    "its return lowers it again": ("w76 d244 d70", 76, 76),
    "a distance does not hide a slow disk": ("w20 " + "r1 " * 99 + "d2", 2, 20),
    "a measured round replaces a distance": (NEAR + "d400 r1", 1, 1),
}


def after(events: str) -> Latency:
    latency = Latency()
    for event in events.split():
        kind, seconds = event[0], int(event[1:]) / 1000
        if kind == "d":
            latency.on_distance(seconds)
        else:
            latency.on_quorum(seconds, is_write=kind == "w")
    return latency


@pytest.mark.parametrize("name", TABLE)
@pytest.mark.parametrize("writes", [False, True])
def test_the_estimate_and_the_grace_period(name: str, writes: bool) -> None:
    events, *estimates = TABLE[name]
    latency, wanted = after(events), estimates[writes]
    assert 1000 * latency.expected(writes=writes) == pytest.approx(wanted, abs=0.05)
    assert 1000 * latency.grace_period(writes=writes) == pytest.approx(3 + 2 * wanted, abs=0.1)


@pytest.mark.parametrize(
    ("round_trips", "timeout", "seconds"), [(2, 5, 0.04), (2, 0.04, 0.02), (9999, 5, MAX_BACKOFF)]
)
def test_a_backoff_leaves_time_for_two_phases(round_trips, timeout, seconds) -> None:
    assert after("w20").backoff(round_trips, timeout, writes=True) == pytest.approx(seconds)


def test_one_stall_can_explain_a_timeout() -> None:
    assert after(NEAR + "w2000").recent(writes=False) == 2
