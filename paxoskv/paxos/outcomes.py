"""Rule R11: what the caller of a ``set``, of its repeat, or of a ``settle`` is told.

An exclusive ``set`` succeeds only if its own proposal is chosen. If it times out or is cancelled,
that may happen without the caller's knowledge. The caller's next attempt has a new proposal, and
would lose to the first one. So it *inherits* the win of an unreported set with the same key,
version and value.

Any task or thread may inherit, because ``asyncio.wait_for`` and thread pools make each attempt in
another one. Such writes are interchangeable, so it only matters that one call hears of each win.

The client only runs the rounds, and turns the verdicts into results and errors:

    set       `begins_with_phase_1`, its appender, `outcome_of_set`, `is_unknown`, `judge_set`
    settle    a look-up, `begin_settling`, that state machine, `judge_settle`
    failure   `on_timeout` or `on_interrupt`; `give_back` if a win does not reach its caller

The winner of a dropped version is known only from the members' memory (:mod:`.winners`). Even if
they have forgotten nothing since a write began, they may be unable to name it:

- The client had to send the write twice, and had picked a version whose winner was already
  forgotten. It picks the version after the one that it saw last, for up to 30 s. The members forget
  that quickly only in a rolling restart, or above about 800 writes a second.
- A busy client has tried a ``put`` as version 0, without looking the key up first. The key had long
  existed, and the client had to send the write twice.
- The client took the latest version from its nearest member, which was far behind the others, and
  the second nearest member did not answer the write.
- Nobody has told most members who won. The winner lost its connections, and the next writer did not
  look the key up, heard from no voter that still waited for the outcome, or used a ``get`` of
  :mod:`paxoskv.sync`.

With five or more members, a ``put`` or ``update`` whose version is dropped may raise
``Unavailable`` although the members remember that it has won. ``settle`` then returns True.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, TypeAlias

from paxoskv.limits import MAX_UNREPORTED_SETS

from .ballots import Ballots
from .delegate import decider
from .inquirer import Inquirer
from .messages import NOBODY, Compacted, Instance, Proposal, ProposalId
from .operation import (
    PROPOSER,
    SERIAL,
    VALUE,
    VERSION,
    Indeterminate,
    Known,
    Latest,
    Operation,
    next_version,
    to_known,
    to_latest,
)
from .proposer import Decision
from .quorums import Quorums

Begin: TypeAlias = Callable[[Quorums, Ballots], Operation[Any]]
"""Creates a state machine."""


class Verdict(Enum):
    """What a caller is told about its write.

    Attributes:
        WON: it has taken effect, and no other call hears that.
        LOST: another write has the version, or none ever will.
        UNNAMED: nobody remembers who has won the dropped version. For a set, that is not itself.
        IN_DOUBT: the same, and an equal set of this client may be the winner.
    """

    WON = "won"
    LOST = "lost"
    UNNAMED = "unnamed"
    IN_DOUBT = "in doubt"


class Inquiry(NamedTuple):
    """A further step of a set, which must find out what its version holds.

    Attributes:
        begin: creates its state machine; None: a plain read will do.
        if_undecided: the outcome of the set if the step finds nothing chosen. Such a version can
            never be the latest. So the set has lost, even if an absent member has a vote that a
            reader may finish one day.
    """

    begin: Begin | None
    if_undecided: Compacted


def begins_with_phase_1(ver: int, known: Known | None, *, is_repeat: bool) -> bool:
    """Return whether an exclusive set must find a dropped version before it proposes anything.

    It must if it is known to come too late, or if the Accepts of an earlier attempt may still be on
    their way. ``known`` is the highest version that the client knows to be chosen.
    """
    return is_repeat or ver < next_version(known)


def outcome_of_set(
    key: str, own: Known, found: Latest | Indeterminate, decision: Decision, *, is_in_doubt: bool
) -> Proposal | Compacted | Inquiry:
    """Return what has become of the version of an exclusive set, whose appender has ended.

    Args:
        found, decision: the appender's result, and what it has learned about the set's version.
        is_in_doubt: whether the set's proposal, or that of an earlier attempt, may still win.
    """
    latest = found.latest if isinstance(found, Indeterminate) else found
    assert latest is not None, "otherwise the appender goes on"
    if latest.ver == own[VERSION]:
        return latest.proposal
    if decision is not None and not is_unknown(decision, may_have_written=is_in_doubt):
        return decision
    # A read would tell the winner to a call that has certainly lost. But if an attempt may still
    # win, its Accepts must be stopped, and a whole quorum asked who has won a dropped version.
    inquirer = partial(Inquirer, Instance(key, own[VERSION]), to_latest(own).proposal)
    return Inquiry(inquirer if is_in_doubt else None, Compacted(*latest, latest.ver, NOBODY))


def is_unknown(outcome: Proposal | Compacted, *, may_have_written: bool) -> bool:
    """Return whether a write may have won a dropped version, whose winner nobody has named."""
    return may_have_written and isinstance(outcome, Compacted) and outcome.winner is None


@dataclass(slots=True)
class _Attempts:
    """The unreported sets of one version.

    Attributes:
        digests: a hash of each one's value, by the id of its proposal.
        heir: the id of the proposal of the call that was told of their win, if any.
    """

    digests: dict[ProposalId, bytes | None] = field(default_factory=dict)
    heir: ProposalId | None = None


class Unreported:
    """The unreported sets of one client. Each method takes a full key and a call's proposal.

    Args:
        canonical: returns bytes that two encoded values share only if they count as equal.

    Attributes:
        versions: the attempts for each key and version, the oldest first. They stay until a call
            learns that they have lost. A win stays too, because its error may yet be settled.
    """

    def __init__(self, canonical: Callable[[bytes], bytes]) -> None:
        self.versions: OrderedDict[tuple[str, int], _Attempts] = OrderedDict()
        self._canonical = canonical
        self._count = 0  # of the attempts at all versions

    # --- how calls end -------------------------------------------------------------------

    def on_interrupt(self, key: str, own: Known, *, may_have_written: bool) -> None:
        """Remember a set that has ended without an error that could be settled, as if cancelled.

        A set that has proposed nothing is left out. Otherwise the repeats during a long outage
        would displace the attempt that has won.
        """
        if may_have_written:
            self.add(key, own)

    def on_timeout(self, key: str, own: Known, *, may_have_written: bool) -> bool:
        """Do the same for a set whose error can be settled.

        Returns:
            Whether that error must stand for an earlier attempt. A retry loop keeps only its last
            error, so a caller that gives up would otherwise hear that nothing was written.
        """
        if may_have_written:
            self.add(key, own)
        return not may_have_written and self.is_repeat(key, own)

    def judge_set(self, key: str, own: Known, decision: Known | Compacted) -> tuple[Verdict, Known]:
        """Return the verdict on a set, and if it has won, the proposal that is chosen."""
        if not isinstance(decision, Compacted):
            return self._judge(key, own, _id(decision)), decision
        proposer, serial = decision.winner or _id(own)
        return self._judge(key, own, decision.winner), (own[VERSION], proposer, serial, own[VALUE])

    def begin_settling(
        self, instance: Instance, own: Proposal | None, latest: Known | None, *, is_repeat: bool
    ) -> Begin:
        """Return what decides the version of a settled write. Below a later one, it only asks.

        Args:
            latest: the key's latest version, which is not that of the write; None: propose anyway.
            is_repeat: whether the write is a set whose error stands for an earlier attempt.
        """
        if next_version(latest) > instance.ver:
            return partial(Inquirer, instance, own)
        # The settle may be the first to send this proposal. It is remembered only now that its
        # version is found undecided. Otherwise a caller may have heard of this very win, and the
        # next equal set would hear of it too.
        if is_repeat and own and self.is_repeat(instance.key, to_known(instance.ver, own)):
            self.add(instance.key, to_known(instance.ver, own))
        return partial(decider, instance, own)

    def judge_settle(
        self, key: str, own: Known, decision: Decision, *, is_repeat: bool
    ) -> tuple[Verdict, bool]:
        """Return the verdict on a settled write, and whether this call has taken a set's win."""
        winner: ProposalId | None = NOBODY
        if decision is not None:
            winner = decision.winner if isinstance(decision, Compacted) else decision.id
        if is_repeat or self.has(key, own):
            is_first, verdict = self.is_repeat(key, own), self._judge(key, own, winner)
            return verdict, is_first and verdict is Verdict.WON
        if winner is None:
            return Verdict.UNNAMED, False
        return Verdict.WON if winner == _id(own) else Verdict.LOST, False

    def _judge(self, key: str, own: Known, winner: ProposalId | None) -> Verdict:
        if winner is None:
            return Verdict.IN_DOUBT if self.is_repeat(key, own) else Verdict.UNNAMED
        return Verdict.WON if self.claim(key, own, winner) else Verdict.LOST

    # --- the memory ----------------------------------------------------------------------

    def add(self, key: str, own: Known) -> None:
        """Remember a set that may win."""
        digests = self.versions.setdefault((key, own[VERSION]), _Attempts()).digests
        self._count += _id(own) not in digests
        digests[_id(own)] = self._digest(own)
        if self._count > MAX_UNREPORTED_SETS:
            self._forget(next(iter(self.versions)))

    def give_back(self, key: str, won: Known) -> None:
        """Remember a win that has not reached the caller for which it was claimed."""
        if attempts := self.versions.get((key, won[VERSION])):
            attempts.heir = None
        self.add(key, won)

    def has(self, key: str, own: Known) -> bool:
        """Return whether this very set is remembered."""
        attempts = self.versions.get((key, own[VERSION]))
        return attempts is not None and _id(own) in attempts.digests

    def is_repeat(self, key: str, own: Known) -> bool:
        """Return whether an equal set may have won, and no call has been told so."""
        attempts = self.versions.get((key, own[VERSION]))
        if attempts is None or attempts.heir is not None:
            return False
        return self._digest(own) in attempts.digests.values()

    def claim(self, key: str, own: Known, winner: ProposalId) -> bool:
        """Return whether a call may report the winner of its version as its own write."""
        attempts = self.versions.get((key, own[VERSION]))
        if attempts is not None:
            if winner in attempts.digests:
                if attempts.heir is None and attempts.digests[winner] == self._digest(own):
                    attempts.heir = _id(own)
                return attempts.heir == _id(own)
            self._forget((key, own[VERSION]))
        return winner == _id(own)

    def _forget(self, version: tuple[str, int]) -> None:
        self._count -= len(self.versions.pop(version).digests)

    def _digest(self, own: Known) -> bytes | None:
        """Return a hash of a proposal's value and ttl, or None for a tombstone."""
        value = own[VALUE]
        return value and blake2b(self._canonical(value), digest_size=16).digest()


def _id(own: Known) -> ProposalId:
    """Return a proposal's id. An unpickled client gets a new id of its own when it reconnects."""
    return ProposalId(own[PROPOSER], own[SERIAL])
