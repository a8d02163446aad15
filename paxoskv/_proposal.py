"""A proposal and its id. They lie below ``paxos/`` because :class:`.Unavailable` carries one."""

from __future__ import annotations

from typing import NamedTuple


class ProposalId(NamedTuple):
    """The id of a proposal. No other proposal has it, not even one of the same value."""

    proposer: bytes
    serial: int


class Proposal(NamedTuple):
    """What an instance decides on: an id and a value in bytes, or None for "deleted"."""

    id: ProposalId
    value: bytes | None


# Errors are pickled, for example by task queues. Every release finds these classes under that name.
Proposal.__module__ = ProposalId.__module__ = "paxoskv.paxos.messages"
