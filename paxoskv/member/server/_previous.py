"""Answers the clients of the previous release, which speak protocol 17."""

from __future__ import annotations

from paxoskv.paxos.messages import ColumnPage
from paxoskv.wire.messages import AnyReply


def in_previous_form(reply: AnyReply) -> AnyReply:
    """Leave out what a page says about purges. Such a client would refuse the further fields."""
    return reply._replace(purges=0, purged=()) if type(reply) is ColumnPage else reply
