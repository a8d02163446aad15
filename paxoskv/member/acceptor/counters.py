"""What an acceptor counts for monitoring. These are plain numbers, so counting is nearly free."""

from __future__ import annotations

from bisect import bisect_left
from enum import StrEnum
from typing import Final

from paxoskv.paxos.messages import Refusal

from .answers import Answer
from .usage import Usage

SYNC_BUCKETS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
)
"""The upper bounds of the histogram of fsync latency, in seconds. One more bucket is unbounded."""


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
        refusals: how many connections it has refused or closed, for each reason.
        syncs: how many syncs of the journal fell into each of ``SYNC_BUCKETS``, or above all.
        sync_seconds: their total duration.
        failures: how often each background job has failed.
    """

    def __init__(self) -> None:
        self.requests = 0
        self.usage = Usage()
        self.conflicts = 0
        self.refusals = dict.fromkeys(Reason, 0)
        self.syncs = [0] * (len(SYNC_BUCKETS) + 1)
        self.sync_seconds = 0.0
        self.failures: dict[str, int] = {}

    def add_answer(self, answer: Answer, client: str) -> None:
        """Count the requests of a frame, which the client with this name has sent."""
        self.requests += answer.request_count
        self.usage.add(client, answer.request_count, answer.written)
        for _, reply in answer.replies:
            if type(reply) is Refusal:
                self.conflicts += 1

    def add_sync(self, seconds: float) -> None:
        """Count an fsync of the journal, with its latency."""
        self.syncs[bisect_left(SYNC_BUCKETS, seconds)] += 1
        self.sync_seconds += seconds
