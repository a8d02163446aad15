"""Counts the messages that a proposer sends to take turns, which ``kv.rounds`` leaves out.

A message is one frame to one acceptor. It counts if it asks for anything but the phases of Paxos
and a lookup: so Turn, Pass and Await do, and so do the watches and reads of a waiting ``set``.
Replies and empty probes do not. The client has no such counter, so its sending is observed here.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from bench.harness.simulated import replaced
from paxoskv.client.links._sending import InFlight
from paxoskv.client.links.pending import Pending
from paxoskv.paxos.requests import ACCEPT, COMMIT, FIND, KIND, PREPARE

_OF_PAXOS: Final = frozenset({PREPARE, ACCEPT, COMMIT, FIND})


@dataclass
class Sent:
    """How many messages for turns a client has sent."""

    messages: int = 0


_SENT: Final[ContextVar[Sent]] = ContextVar("sent")


def count() -> Sent:
    """Return a new counter for the clients that this task opens. It needs :func:`counting`."""
    _SENT.set(sent := Sent())
    return sent


def counting() -> AbstractContextManager[None]:
    """Observe what the clients of this process send, for the time of a block."""
    send = InFlight.send

    def counted(in_flight: InFlight, pending: Pending) -> None:
        is_for_turns = any(each[KIND] not in _OF_PAXOS for each in pending.frame.requests)
        if is_for_turns and (sent := _SENT.get(None)):
            sent.messages += 1
        send(in_flight, pending)

    return replaced(InFlight, "send", counted)
