"""Bugs in pairs that both the model checker and the simulation must find.

Each function makes the wrong attribute from the right one. That is ``pair_accept``, unless the
docstring names another.
"""

from __future__ import annotations

from copy import copy
from typing import Any

from paxoskv.paxos.messages import Proposal, ProposalId, Vote
from paxoskv.paxos.pairs import third_of


def any_member_votes(right: Any) -> Any:
    """The third member votes at the pair ballot too."""

    def broken(accept, _, members, epoch, top, seen):
        third = third_of(members, epoch, accept.after)
        return right(accept, min({*members} - {third}), members, epoch, top, seen)

    return broken


def votes_again(right: Any) -> Any:
    """A member casts a pair vote although it has voted for that version before."""

    def broken(accept, me, members, epoch, top, seen):
        if top == accept.instance.ver:
            top, seen = top - 1, Proposal(ProposalId(me, accept.after), b"")
        return right(accept, me, members, epoch, top, seen)

    return broken


def ignores_the_claim(right: Any) -> Any:
    """A member takes the serial from its own record, which may be a vote that has lost."""

    def broken(accept, me, members, epoch, top, seen):
        if isinstance(seen, Vote):
            accept = accept._replace(after=seen.proposal.id.serial)
        return right(accept, me, members, epoch, top, seen)

    return broken


def needs_both_votes(right: property) -> property:
    """``Prospects.may_be_chosen`` overlooks that one pair vote can get an append adopted."""

    def broken(prospects):
        without_pair = copy(prospects)
        without_pair.third = None
        return right.fget(without_pair)

    return property(broken)
