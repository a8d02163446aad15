"""What an acceptor counts for monitoring. These are plain numbers, so counting is nearly free."""

from __future__ import annotations

from bisect import bisect_left
from enum import StrEnum
from typing import Final

from paxoskv.paxos.messages import Refusal

from .answers import Answer
from .usage import Usage

BUCKETS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
)
"""The upper bounds of a histogram, in seconds. One more bucket is unbounded."""


class Histogram:
    """How many durations fell into each of ``BUCKETS`` or above all, and their sum in seconds."""

    def __init__(self) -> None:
        self.counts, self.seconds = [0] * (len(BUCKETS) + 1), 0.0

    def add(self, seconds: float) -> None:
        """Count a duration."""
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.seconds += seconds


class Reason(StrEnum):
    """Why an acceptor has refused or closed a connection."""

    DISK = "disk"
    PROTOCOL = "protocol"  # a failed TLS handshake, too
    DENIED = "denied"  # a limited certificate has exceeded its rights
    STALLED = "stalled"
    CONNECTION_LIMIT = "connection_limit"
    MEMORY_LIMIT = "memory_limit"
    INTERNAL_ERROR = "internal_error"


class Counters:
    """The event counts of one acceptor since its process started.

    Attributes:
        requests: how many requests it has received.
        usage: the requests and written bytes of each client.
        conflicts: how many Prepares and Accepts it has refused.
        abandoned_writes: how many writes of transactions it has finished or undone for a client.
        refusals: how many connections it has refused or closed, for each reason.
        syncs, turn_waits: how long the syncs of the journal took, and the waits for write turns.
        failures: how often each background job has failed.
    """

    def __init__(self) -> None:
        self.requests = 0
        self.usage = Usage()
        self.conflicts = self.abandoned_writes = 0
        self.refusals = dict.fromkeys(Reason, 0)
        self.syncs, self.turn_waits = Histogram(), Histogram()
        self.failures: dict[str, int] = {}

    def add_answer(self, answer: Answer, client: str) -> None:
        """Count the requests of a frame, which the client with this name has sent."""
        self.requests += answer.request_count
        self.usage.add(client, answer.request_count, answer.written)
        for _, reply in answer.replies:
            if type(reply) is Refusal:
                self.conflicts += 1
