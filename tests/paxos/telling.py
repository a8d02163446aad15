"""What a set or a settle tells its caller: the real code, with its rounds' results given to it.

That code is async only because it awaits those results, so it runs to its end at once here. It also
decodes values, so each value is wrapped as a byte string on its way in.
"""

from __future__ import annotations

from collections.abc import Coroutine
from contextvars import Context
from types import SimpleNamespace
from typing import Any, NamedTuple

from paxoskv._base.tasks import IF_UNHEARD
from paxoskv.client import _steps
from paxoskv.client._unreported import Unreported
from paxoskv.client.rounds.call import Call, Deadline
from paxoskv.entry import Entry
from paxoskv.errors import Compacted as CompactedError
from paxoskv.errors import OutcomeLost, Unavailable, VersionTaken
from paxoskv.kv import KV
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import Compacted, Instance, Proposal
from paxoskv.paxos.operation import PROPOSER, SERIAL, Done, Indeterminate, Latest, to_known
from paxoskv.paxos.proposer import Decision
from paxoskv.paxos.quorums import Quorums
from paxoskv.values import encode_value

from .frames import KEY


class Ended(NamedTuple):
    """All that matters of the appender of a set, once it has ended."""

    found: Latest | Indeterminate
    decision: Decision
    is_open: bool


class Failure(NamedTuple):
    """An ``Unavailable`` that says that a write may have taken effect."""

    write: Latest
    is_repeat: bool = False


def outcome_of_set(
    write: Latest, ended: Ended, inquired: Done[Decision] | None, *, is_repeat: bool
) -> Proposal | Compacted | Call:
    """Return what has become of a set's version, or the call whose result ``inquired`` must be."""
    asked = []

    async def perform(inquiry: Call) -> Done[Decision]:
        asked.append(inquiry)
        return inquired or Done(None)

    own = to_known(*write)
    call = Call("set", _steps.fast_accept(KEY, own, append=True), own, Deadline(0, 0))
    instance = Instance(KEY, write.ver)
    call.operation = appender = Appender(
        instance, write.proposal, Quorums(1), Ballots(own[PROPOSER])
    )
    appender.decision, appender.prospects.irrevocable = ended.decision, ended.is_open
    shared = SimpleNamespace(rounds=SimpleNamespace(perform=perform))
    outcome = _run(_steps.outcome_of_set(shared, call, ended.found, is_repeat=is_repeat))
    return asked[0] if asked and inquired is None else outcome


class Teller:
    """The part of a :class:`KV` that remembers sets, and says whether they have won."""

    def __init__(self) -> None:
        self._unreported = Unreported()

    def is_repeat(self, write: Latest) -> bool:
        """Return whether a set repeats one that may have won."""
        return self._unreported.is_repeat(KEY, _known(write))

    def fail(self, write: Latest, *, is_open: bool) -> Failure | None:
        """Let a set time out. Return its error, unless that says that nothing was written."""
        error = _error(Failure(write)) if is_open else Unavailable("")
        self._unreported.on_failure(KEY, _known(write), None, error)
        return error.maybe and Failure(write, error._is_repeat)

    def cancel(self, write: Latest, *, is_open: bool) -> None:
        """Let a set be cancelled."""
        call = SimpleNamespace(may_have_written=is_open)
        self._unreported.on_failure(KEY, _known(write), call, BaseException())

    def has_won(
        self, write: Latest, decision: Proposal | Compacted, *, is_heard: bool
    ) -> bool | None:
        """Return whether a set succeeds, or None if it says that nobody knows.

        Args:
            is_heard: whether the result reaches the caller; otherwise that is cancelled just then.
        """
        told = _wrapped(decision)
        kv = self._kv(write, to_known(write.ver, told) if isinstance(told, Proposal) else told)
        context, if_unheard = Context(), []
        context.run(IF_UNHEARD.set, if_unheard)
        try:
            context.run(_run, kv.set(KEY, write.ver, write.proposal.value))
        except (VersionTaken, CompactedError):
            return False
        except OutcomeLost:
            return None
        for callback in () if is_heard else if_unheard:
            callback()
        return True

    def before_settling(self, write: Latest) -> None:
        """Let a settle begin to propose a repeat."""
        self._unreported.before_settling(KEY, _known(write))

    def settle(self, failure: Failure, decision: Decision) -> bool | None:
        """Return what a settle returns, or None if it raises an error."""
        try:
            return _run(self._kv(failure.write, _wrapped(decision)).settle(_error(failure)))
        except (CompactedError, OutcomeLost):
            return None

    def _kv(self, write: Latest, result: object) -> KV:
        """Return a client whose next call has this result."""

        async def call(*_: object, **__: object) -> object:
            return result

        own, kv = to_known(*write), object.__new__(KV)
        kv._namespace = ""
        kv._whole = kv._client = SimpleNamespace(
            unreported=self._unreported,
            cluster=SimpleNamespace(me=own[PROPOSER]),
            serial=lambda: own[SERIAL],
            newest_known=lambda _: None,
            decide=call,
            settle=call,
        )
        return kv


def _error(failure: Failure) -> Unavailable:
    entry = Entry(KEY, failure.write.ver, None)
    error = Unavailable("", entry, _wrapped(failure.write.proposal))
    error._is_repeat = failure.is_repeat
    return error


def _known(write: Latest) -> Any:
    return to_known(write.ver, _wrapped(write.proposal))


def _wrapped(decision: Any) -> Any:
    if isinstance(decision, Compacted):
        return decision._replace(proposal=_wrapped(decision.proposal))
    if isinstance(decision, Proposal) and decision.value is not None:
        return decision._replace(value=encode_value(decision.value))
    return decision


def _run(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it awaits more than the results of its rounds")
