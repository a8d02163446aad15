"""A client that also makes exclusive sets, repeats them, and settles writes (rule R11)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from paxoskv.paxos import outcomes
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.messages import NOBODY, AcceptorId, Compacted, Instance, Promise, Proposal, Reply
from paxoskv.paxos.operation import Indeterminate, Latest, to_known, to_latest
from paxoskv.paxos.outcomes import Inquiry, Unreported, Verdict
from paxoskv.paxos.proposer import Decision
from paxoskv.paxos.requests import ACCEPT, ACCEPT_AFTER, ACCEPT_VALUE, BALLOT, FIND, READ, Array
from paxoskv.paxos.round import BatchedCall

from .calls import (
    Client,
    Denied,
    Exclusive,
    Put,
    Repeat,
    Result,
    Set,
    SettleLast,
    Unheard,
    User,
    Writer,
)
from .frames import KEY
from .rules import Chosen, Violation, known_before

DISTRUSTFUL: Final = 5, 7
"""With so many acceptors, a minority at ballot 0 can get an append chosen below a later version."""


class Ended(NamedTuple):
    """All that matters of the appender of a set, once it has ended."""

    found: Latest | Indeterminate
    decision: Decision
    is_open: bool


class Failure(NamedTuple):
    """An ``Unavailable`` that says that a write may have taken effect."""

    write: Latest
    is_repeat: bool = False


def _as_it_is(value: bytes) -> bytes:
    """Values here are plain tags, each of which has only one encoding."""
    return value


def may_win_below(accept: Array, acceptors: int) -> bool:
    """Return whether the votes of those who have missed a later version may oblige everybody."""
    return accept[BALLOT] == 0 and (bool(accept[ACCEPT_AFTER:]) or acceptors in DISTRUSTFUL)


class SettingClient(Client):
    """A client with all kinds of calls.

    Attributes:
        finds_votes: whether a write may still be chosen after its version was found to be skipped,
            because a reader finishes a lone vote. It has then never been the latest.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.finds_votes = False
        self._unreported = Unreported(_as_it_is)
        # What its program remembers.
        self._last_set: tuple[int, bytes] | None = None  # the version and the tag
        self._failure: Failure | None = None
        # What only the checks use.
        self._lowest: dict[int, int] = {}  # the lowest version that each set may win, by serial
        self._heard: set[bytes] = set()  # the tags whose win a caller has heard of
        self._skipped: set[int] = set()  # the versions that a call has found to be skipped

    def ready(self) -> list[User]:
        """Return the calls that may begin. A repeat or a settle follows all that precedes it."""
        for at, user in enumerate(self.new):
            if isinstance(user.wish, Repeat | SettleLast):
                return self.new[: at or not self.users]
        return [*self.new]

    def start(self, user: User, found: Chosen) -> None:
        """Begin a call, now that this is chosen. Without anything to follow, it is left out."""
        at, wish, tag = self.new.index(user), user.wish, user.tag
        if isinstance(wish, Repeat) and self._last_set:
            wish, tag = Exclusive(self._last_set[0]), self._last_set[1]
        if isinstance(wish, Exclusive):
            self._last_set = wish.ver, tag
            user = Writer(wish, tag, to_latest(self._write(wish.ver, tag, append=True).known))
            self._lowest[user.write.proposal.id.serial] = known_before(wish, found)
        elif isinstance(wish, SettleLast) and self._failure:
            user = Writer(wish, self._failure.write.proposal.value, self._failure.write)
            user.is_repeat = self._failure.is_repeat
        elif isinstance(wish, Repeat | SettleLast):
            del self.new[at]
            return
        if isinstance(user, Writer):
            self.new[at], user.was_chosen = user, user.write.ver in found
            user.last_serial = max([user.write.proposal.id.serial, *self._lowest])
        self.begin(user, known_before(wish, found))

    def _ask(self, user: User) -> None:
        if not isinstance(user, Writer):
            return super()._ask(user)
        ver, own = user.write
        if isinstance(user.wish, SettleLast):
            if self.known is not None and self.known[0] == ver:
                return self._settled(user, to_latest(self.known).proposal)
            return self._wait_for(user, self._look_up())
        request = ACCEPT, KEY, ver, 0, None, own.id.serial, own.value, True
        call = BatchedCall(request, to_known(ver, own))
        user.is_repeat = self._unreported.is_repeat(KEY, call.known)
        if outcomes.begins_with_phase_1(ver, self.known, is_repeat=user.is_repeat):
            self._operate(call, Appender(Instance(KEY, ver), own, self.quorums, self._ballots))
            call.may_accept_early = self._plan.accepts_early
        return self._wait_for(user, call)

    # --- what is sent and heard --------------------------------------------------------------

    def begin_round(self) -> tuple[int, list[Array]]:
        """Begin a round, and check what sets and settles propose in it."""
        number, requests = super().begin_round()
        for call, request in zip(self.rounds[number].calls, requests, strict=True):
            user = self._user_of(call)
            is_accept = isinstance(user, Writer) and request[0] == ACCEPT
            if is_accept and request[ACCEPT_VALUE] == user.write.proposal.value:
                user.has_proposed = True
                if may_win_below(request, self.quorums.n):
                    self._lowest[user.write.proposal.id.serial] = 0
                if request[BALLOT] and user.is_late and not user.has_seen_a_vote:
                    raise Violation("R11: a write is proposed freely below what was chosen before")
        return number, requests

    def on_response(
        self, number: int, acceptor: AcceptorId, replies: Mapping[int, Reply], *, again: bool
    ) -> None:
        """Take the answer of an acceptor to a round."""
        calls = self.rounds[number].calls
        for user in [user for user in self.users if isinstance(user, Writer) and user.is_late]:
            reply = replies.get(calls.index(user.call)) if user.call in calls else None
            if isinstance(reply, Promise) and reply.voted:
                user.has_seen_a_vote |= reply.voted.proposal.value == user.write.proposal.value
        super().on_response(number, acceptor, replies, again=again)

    # --- how calls end -----------------------------------------------------------------------

    def _found(self, call: BatchedCall, found: Any) -> None:
        user = self._user_of(call)
        if not isinstance(user, Writer):
            return super()._found(call, found)
        call.request = None
        if isinstance(user.wish, SettleLast):
            is_look_up = call.first[:1] == (FIND,)
            return self._looked_up(user, found) if is_look_up else self._settled(user, found)
        has_inquired = user.ended is not None
        if user.ended is None:
            appender = call.operation  # it has none if all replies were implicit
            is_open = appender is not None and appender.maybe is not None
            user.ended = Ended(found, appender and appender.decision, is_open)
        own, doubt = to_known(*user.write), user.is_repeat or user.ended.is_open
        outcome = outcomes.outcome_of_set(KEY, own, *user.ended[:2], is_in_doubt=doubt)
        if not isinstance(outcome, Inquiry):
            return self._decided(user, outcome)
        if has_inquired:
            return self._decided(user, found or outcome.if_undecided)
        inquiry = BatchedCall((READ, KEY, user.write.ver))
        if outcome.begin is not None:
            self._operate(inquiry, outcome.begin(self.quorums, self._ballots))
        return self._wait_for(user, inquiry)

    def _decided(self, user: Writer, decision: Proposal | Compacted) -> None:
        """End a set."""
        if outcomes.is_unknown(decision, may_have_written=user.ended.is_open):
            return self._fail(user, is_open=True)
        told = decision if isinstance(decision, Compacted) else to_known(user.write.ver, decision)
        verdict, won = self._unreported.judge_set(KEY, to_known(*user.write), told)
        user.has_won = None if verdict is Verdict.IN_DOUBT else verdict is Verdict.WON
        if user.has_won and isinstance(user.wish, Unheard):  # its caller is cancelled just then
            self._unreported.give_back(KEY, won)
        return self._tell(user, decision)

    def _looked_up(self, user: Writer, latest: Latest | None) -> None:
        """Let a settle go on."""
        ver, own = user.write
        if latest is not None and latest.ver == ver:
            return self._settled(user, latest.proposal)
        begin = self._unreported.begin_settling(
            Instance(KEY, ver), own, latest and to_known(*latest), is_repeat=user.is_repeat
        )
        call = BatchedCall(())
        self._operate(call, begin(self.quorums, self._ballots))
        return self._wait_for(user, call)

    def _settled(self, user: Writer, decision: Decision) -> None:
        own = to_known(*user.write)
        verdict, _ = self._unreported.judge_settle(KEY, own, decision, is_repeat=user.is_repeat)
        user.has_won = {Verdict.WON: True, Verdict.LOST: False}.get(verdict)
        self._failure = None
        self._tell(user, decision)

    def _tell(self, user: Writer, decision: Decision) -> None:
        """End a set or a settle with what has become of its version."""
        ver, own = user.write
        if user.has_won is None:
            return self._end(user, Indeterminate(None))
        if isinstance(decision, Compacted) and user.has_won:
            decision = own._replace(id=decision.winner)
        user.is_skipped = decision is None or getattr(decision, "winner", None) == NOBODY
        if user.is_skipped:
            self._skipped.add(ver)
        if not isinstance(decision, Proposal):
            return self._end(user, decision or Denied())
        user.lowest = self._lowest.get(decision.id.serial, 0)
        self.known = max(known := to_known(ver, decision), self.known or known)
        return self._end(user, Latest(ver, decision))

    def give_up(self, user: User) -> None:
        """End a call whose time is up. It says whether something may have been written."""
        if not isinstance(user, Writer):
            return super().give_up(user)
        if isinstance(user.wish, SettleLast):
            return self._end(user, Indeterminate(None))
        for round_ in self.rounds.values():
            round_.part(user.call)
        return self._fail(user, is_open=_is_open(user))

    def _fail(self, user: Writer, *, is_open: bool) -> None:
        own = to_known(*user.write)
        is_repeat = self._unreported.on_timeout(KEY, own, may_have_written=is_open)
        failure = Failure(user.write, is_repeat) if is_open or is_repeat else None
        self._failure = failure or self._failure
        self._end(user, Indeterminate(None) if failure else Denied())

    def cancel(self, user: User) -> None:
        """Let a call leave at once, because its task was cancelled."""
        if isinstance(user, Writer) and not isinstance(user.wish, SettleLast):
            own = to_known(*user.write)
            self._unreported.on_interrupt(KEY, own, may_have_written=_is_open(user))
        super().cancel(user)

    def _end(self, user: User, result: Result) -> None:
        if isinstance(user, Writer):
            user.was_heard = user.tag in self._heard
            user.is_written_off = self.finds_votes and user.write.ver in self._skipped
            if user.has_won and not isinstance(user.wish, Unheard):
                self._heard.add(user.tag)
        elif self.new and isinstance(result, Indeterminate) and type(user.wish) in (Set, Put):
            self._failure = Failure(to_latest(user.call.known))
        super()._end(user, result)


def _is_open(user: Writer) -> bool:
    """Return whether the proposal of a set may be chosen, as ``Call.may_have_written`` does."""
    if user.ended is not None:
        return user.ended.is_open
    operation = user.call.operation
    return user.has_proposed if operation is None else operation.maybe is not None
