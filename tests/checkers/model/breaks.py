"""Planted bugs in what acceptors remember of winners, and in what writers make of that."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from paxoskv.paxos.append_proposer import AppendProposer
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.messages import Accept, AcceptorId, Compacted, Reply, Voted
from paxoskv.paxos.proposer import Proposer
from paxoskv.wire.codec import to_request
from tests.paxos.frames import Member
from tests.support.breaks import Break, replaces

BREAKS: Final[dict[str, Break]] = {}
"""The bugs, by names that begin with the rule."""

_replaces = partial(replaces, BREAKS)


@_replaces(Member, "_reply")
def _r8_an_entry_comes_from_a_vote(right: Any) -> Any:
    def broken(self: Member, request: Any, sender: bytes, epoch: int) -> Reply:
        reply, message = right(self, request, sender, epoch), to_request(request, sender)
        if isinstance(message, Accept) and isinstance(reply, Voted) and self.remembers:
            self.winners[message.instance] = message.proposal.id
        return reply

    return broken


@_replaces(AppendProposer, "_on_compacted")
def _r11_a_missing_entry_rules_a_proposal_out(right: Any) -> Any:
    def broken(self: AppendProposer, reply: Compacted) -> Any:
        self.prospects.is_beaten = True
        return right(self, reply)

    return broken


@_replaces(Proposer, "receive")
def _r11_the_win_of_a_rival_is_taken_for_ones_own(right: Any) -> Any:
    def broken(self: Proposer, who: AcceptorId, reply: Reply, again: bool = False) -> Any:
        if isinstance(reply, Compacted) and reply.winner and self.own:
            reply = reply._replace(winner=self.own.id)
        return right(self, who, reply, again)

    return broken


@_replaces(Proposer, "receive")
def _r11_the_winner_is_ignored(right: Any) -> Any:
    def broken(self: Proposer, who: AcceptorId, reply: Reply, again: bool = False) -> Any:
        if isinstance(reply, Compacted):
            reply = reply._replace(winner=None)
        return right(self, who, reply, again)

    return broken


@_replaces(Appender, "_may_have_won")
def _r7_a_put_always_believes_its_own_win(_: Any) -> Any:
    return lambda _: True


@_replaces(Appender, "_may_have_won")
def _r11_a_put_believes_its_own_win_only_with_the_tops_of_a_quorum(_: Any) -> Any:
    return lambda self: self._tops.allow(self.instance.ver)
