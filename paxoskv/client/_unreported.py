"""The sets whose callers were not told the outcome, so that a repeat can learn it (rule R11).

An exclusive ``set`` succeeds only if its own proposal is chosen. If it times out or is cancelled,
that may happen without the caller's knowledge. The caller's next attempt has a new proposal, and
would lose to the first one. So it *inherits* the win of an unreported set with the same key,
version and value.

Any task or thread may inherit, because ``asyncio.wait_for`` and thread pools make each attempt in
another one. Such writes are interchangeable, so it only matters that one call hears of each win.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from hashlib import blake2b

from paxoskv.errors import Unavailable
from paxoskv.limits import MAX_UNREPORTED_SETS
from paxoskv.paxos.messages import ProposalId
from paxoskv.paxos.operation import PROPOSER, SERIAL, VALUE, VERSION, Known, to_latest
from paxoskv.values import canonical, to_entry

from .rounds.call import Call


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

    Attributes:
        versions: the attempts for each key and version, the oldest first. They stay until a call
            learns that they have lost. A win stays too, because its error may yet be settled.
    """

    def __init__(self) -> None:
        self.versions: OrderedDict[tuple[str, int], _Attempts] = OrderedDict()
        self._count = 0  # of the attempts at all versions

    def on_failure(self, key: str, own: Known, call: Call | None, error: BaseException) -> None:
        """Remember a set that has raised an error or was cancelled, if it may have written.

        A set that has proposed nothing is left out. Otherwise the repeats during a long outage
        would displace the attempt that has won.

        Args:
            call: what has carried its proposal; None: it has not got that far.
        """
        if not isinstance(error, Unavailable):
            if call is not None and call.may_have_written:
                self.add(key, own)
        elif error.maybe is not None:
            self.add(key, own)
        elif self.is_repeat(key, own):
            # A retry loop keeps only its last error. If that said that nothing was written, a
            # caller that gives up would overlook the earlier attempt.
            error.maybe = to_entry(key, own[VERSION], own[VALUE])
            error.proposal, error._is_repeat = to_latest(own).proposal, True
            error.args = error.args[0], error.maybe, error.proposal

    def before_settling(self, key: str, own: Known) -> None:
        """Remember a repeat whose proposal a ``settle`` is about to send, perhaps as the first.

        Its version must have been found undecided. Otherwise a caller may have heard of this very
        win, and the next equal set would hear of it too.
        """
        if self.is_repeat(key, own):
            self.add(key, own)

    def add(self, key: str, own: Known) -> None:
        """Remember a set that may win."""
        digests = self.versions.setdefault((key, own[VERSION]), _Attempts()).digests
        self._count += _id(own) not in digests
        digests[_id(own)] = _digest(own)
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
        return _digest(own) in attempts.digests.values()

    def claim(self, key: str, own: Known, winner: ProposalId) -> bool:
        """Return whether a call may report the winner of its version as its own write."""
        attempts = self.versions.get((key, own[VERSION]))
        if attempts is not None:
            if winner in attempts.digests:
                if attempts.heir is None and attempts.digests[winner] == _digest(own):
                    attempts.heir = _id(own)
                return attempts.heir == _id(own)
            self._forget((key, own[VERSION]))
        return winner == _id(own)

    def _forget(self, version: tuple[str, int]) -> None:
        self._count -= len(self.versions.pop(version).digests)


def _id(own: Known) -> ProposalId:
    """Return a proposal's id. An unpickled client gets a new id of its own when it reconnects."""
    return ProposalId(own[PROPOSER], own[SERIAL])


def _digest(own: Known) -> bytes | None:
    """Return a hash of a proposal's value and ttl, or None for a tombstone."""
    value = own[VALUE]
    return value and blake2b(canonical(value), digest_size=16).digest()
