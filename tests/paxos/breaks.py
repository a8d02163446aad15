"""Rules broken on purpose, to check that the model checker and the random schedules find it.

Each break replaces one function of `paxoskv.paxos`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import pytest

from paxoskv.paxos import acceptor
from paxoskv.paxos.acceptor import Key, Register
from paxoskv.paxos.messages import (
    Accept,
    AcceptorId,
    Ballot,
    Compacted,
    Prepare,
    Promise,
    Proposal,
    Reply,
    Report,
    Sight,
    Vote,
    Voted,
)
from paxoskv.paxos.proposer import Ballots, Proposer, Tops
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.reader import Finder
from paxoskv.paxos.requests import ACCEPT
from paxoskv.paxos.round import Round, Steps


class Break(NamedTuple):
    """What to replace: an attribute of a class or module, and what makes it wrong."""

    owner: Any
    name: str
    make: Callable[[Any], Any]

    def apply(self, patch: pytest.MonkeyPatch) -> None:
        """Replace the right function by the wrong one."""
        patch.setattr(self.owner, self.name, self.make(getattr(self.owner, self.name)))


BREAKS: Final[dict[str, Break]] = {}
"""All breaks, by names that begin with the rule."""


def replaces(
    breaks: dict[str, Break], owner: Any, name: str
) -> Callable[[Callable[[Any], Any]], None]:
    """Decorate a function that makes the wrong function from the right one."""

    def register(make: Callable[[Any], Any]) -> None:
        breaks[make.__name__.strip("_").replace("_", " ")] = Break(owner, name, make)

    return register


_replaces = partial(replaces, BREAKS)


# --- R2 and R3: acceptors ------------------------------------------------------------------


@_replaces(acceptor, "answer")
def _r2_a_lower_ballot_is_promised_too(right: Any) -> Any:
    def broken(register: Register, top: int, request: Any) -> Any:
        if isinstance(request, Prepare) and register.chosen is None:
            return register, Promise(register.voted, top)
        return right(register, top, request)

    return broken


@_replaces(acceptor, "answer")
def _r2_a_promise_is_forgotten(right: Any) -> Any:
    def broken(register: Register, top: int, request: Any) -> Any:
        after, reply = right(register, top, request)
        return register if isinstance(request, Prepare) else after, reply

    return broken


@_replaces(acceptor, "answer")
def _r2_a_promise_does_not_tell_the_vote(right: Any) -> Any:
    def broken(register: Register, top: int, request: Any) -> Any:
        after, reply = right(register, top, request)
        return after, Promise(None, top) if isinstance(reply, Promise) else reply

    return broken


@_replaces(acceptor, "answer")
def _r3_a_vote_without_a_look_at_the_promise(right: Any) -> Any:
    def broken(register: Register, top: int, request: Any) -> Any:
        if isinstance(request, Accept) and register.chosen is None:
            promised = max(register.promised, request.ballot)
            vote = Vote(request.ballot, request.proposal, request.append)
            return Register(promised, vote), Voted(max(top, request.instance.ver))
        return right(register, top, request)

    return broken


@_replaces(acceptor, "_taken")
def _r3_two_proposals_get_a_vote_at_one_ballot(_: Any) -> Any:
    return lambda voted, vote: False


@_replaces(Key, "vote")
def _r3_the_usual_vote_does_not_look_for_promises(_: Any) -> Any:
    def broken(self: Key, ver: int, first: Any) -> bool:
        if ver <= self.top:
            return False
        self.registers[ver] = first
        self.top, self.reach = ver, max(self.reach, ver)
        return True

    return broken


# --- R4 and R5: proposers ------------------------------------------------------------------


@_replaces(Quorums, "choose")
def _r4_nothing_obliges(_: Any) -> Any:
    return lambda self, promises: None


@_replaces(Quorums, "choose")
def _r4_the_lowest_ballot_counts(_: Any) -> Any:
    def broken(self: Quorums, promises: dict[AcceptorId, Vote | None]) -> Proposal | None:
        votes = [vote for vote in promises.values() if vote is not None]
        return min(votes, key=lambda vote: vote.ballot).proposal if votes else None

    return broken


@_replaces(Quorums, "__init__")
def _r4_a_majority_is_enough_at_ballot_0(right: Any) -> Any:
    def broken(self: Quorums, n: int, epoch: int = 0) -> None:
        right(self, n, epoch)
        self.fast_quorum = self.quorum

    return broken


@_replaces(Ballots, "above")
def _r5_calls_of_one_client_use_the_same_ballots(_: Any) -> Any:
    return lambda self, seen: Ballot(seen.n + 1, self._proposer)


@_replaces(Ballots, "serial")
def _r5_proposals_of_one_client_have_the_same_id(_: Any) -> Any:
    return lambda self: 1


# --- R6 and R7: reads and appends ----------------------------------------------------------


@_replaces(Quorums, "chosen")
def _r6_a_single_vote_is_believed(_: Any) -> Any:
    def broken(self: Quorums, sights: dict[AcceptorId, Sight]) -> Proposal | None:
        for sight in sights.values():
            return sight if isinstance(sight, Proposal) else sight.proposal
        return None

    return broken


@_replaces(Round, "hear")
def _r6_one_answer_is_enough_for_a_read(right: Any) -> Any:
    def broken(self: Round, who: AcceptorId, replies: dict[int, Reply], again: bool) -> Steps:
        steps: Steps = right(self, who, replies, again)
        usual = [index for index in self._usual() if self.requests[index][0] != ACCEPT]
        return steps | {self.calls[index]: None for index in usual}

    return broken


@_replaces(Finder, "_judge")
def _r6_what_is_known_counts_more_than_what_is_newer(right: Any) -> Any:
    def broken(self: Finder) -> Any:
        known = [found for found in self._seen.values() if isinstance(found.sight, Proposal)]
        if known:
            self._seen = {b"": max(known)}
        return right(self)

    return broken


@_replaces(Tops, "allow")
def _r7_a_put_ignores_the_tops(_: Any) -> Any:
    return lambda self, ver: True


@_replaces(acceptor, "answer")
def _r7_an_append_gets_a_vote_below_the_top(right: Any) -> Any:
    def broken(register: Register, top: int, request: Any) -> Any:
        if isinstance(request, Accept):
            top = min(top, request.instance.ver)
        return right(register, top, request)

    return broken


@_replaces(Proposer, "receive")
def _r7_who_dropped_a_version_is_believed_never_to_have_voted(right: Any) -> Any:
    def broken(self: Proposer, who: AcceptorId, reply: Reply, again: bool = False) -> Any:
        return right(self, who, reply)

    return broken


@_replaces(Proposer, "_exclude")
def _r7_who_refuses_is_believed_never_to_have_voted(_: Any) -> Any:
    return lambda self, who, voted: self._never.add(who)


@_replaces(Round, "part")
def _r7_a_call_whose_time_is_up_forgets_what_it_has_sent(_: Any) -> Any:
    return lambda self, call: None


# --- R8 and R9: what is chosen, and what is dropped ----------------------------------------


@_replaces(Key, "commit")
def _r8_a_commit_goes_by_the_version_alone(right: Any) -> Any:
    def broken(self: Key, ver: int, id_: Any, proposal: Proposal | None, keep: int) -> bool:
        voted = self.register(ver).voted
        return bool(right(self, ver, voted.proposal.id if voted else id_, proposal, keep))

    return broken


@_replaces(Round, "_part")
def _r8_unusual_answers_to_calls_that_left_make_no_exception(right: Any) -> Any:
    def broken(self: Round, index: int, steps: Steps) -> None:
        if self.calls[index].request is self.requests[index]:
            right(self, index, steps)

    return broken


@_replaces(Key, "_compacted")
def _r9_what_was_dropped_looks_as_if_nobody_had_voted(_: Any) -> Any:
    return lambda self, zero: Report(None, self.top)


@_replaces(Key, "_drop")
def _r9_the_floor_is_forgotten(right: Any) -> Any:
    def broken(self: Key, floor: int) -> None:
        right(self, floor)
        self.floor = 0

    return broken


@_replaces(Proposer, "receive")
def _r9_a_proposer_goes_on_though_the_version_was_dropped(right: Any) -> Any:
    def broken(self: Proposer, who: AcceptorId, reply: Reply, again: bool = False) -> Any:
        return None if isinstance(reply, Compacted) else right(self, who, reply, again)

    return broken


# --- calls end, and leave nothing behind ---------------------------------------------------


@_replaces(Proposer, "_pause")
def _who_was_refused_waits_for_ever(_: Any) -> Any:
    return lambda self: None


@_replaces(Round, "_usual")
def _calls_that_left_are_woken(_: Any) -> Any:
    return lambda self: [index for index, call in enumerate(self.calls) if call.operation is None]


@_replaces(Round, "_part")
def _operations_do_not_hear_the_answers_so_far(right: Any) -> Any:
    def broken(self: Round, index: int, steps: Steps) -> None:
        heard, self.heard = self.heard, {}
        right(self, index, steps)
        self.heard = heard

    return broken
