"""The errors of paxoskv. All of them derive from :class:`PaxosKVError`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from .entry import Entry
    from .paxos.messages import Proposal


class PaxosKVError(Exception):
    """The base class of all errors that paxoskv defines.

    Each can be printed, pickled and copied also if it was made with no arguments, as a mock does,
    or with text in their place, as a task queue does. Its attributes then are None or that text.
    """

    def __str__(self) -> str:
        try:
            return self._describe()
        except (AttributeError, IndexError, TypeError, ValueError):  # other arguments than ours
            return ", ".join(str(each) for each in self.args if each is not None)

    def _describe(self) -> str:
        """Return the message, given the arguments with which paxoskv raises this error."""
        return super().__str__()


class VersionTaken(PaxosKVError):  # noqa: N818 - says what it is
    """The version holds another value, and always will.

    Attributes:
        entry: the entry that the version holds.
    """

    def __init__(self, entry: Entry | str | None = None) -> None:
        super().__init__(entry)
        self.entry = cast("Entry", entry)

    def _describe(self) -> str:
        held = "is deleted" if self.entry.deleted else f"holds {_brief(self.entry.val)}"
        if self.entry.ttl is not None:
            held += f" with a ttl of {self.entry.ttl:g} s"
        return f"version {self.entry.ver} of {self.entry.key!r} {held} already"


class Compacted(PaxosKVError):  # noqa: N818 - says what it is
    """The version was dropped; only newer ones are kept (rule R9).

    Attributes:
        latest: the latest entry of the key.
    """

    def __init__(self, latest: Entry | str | None = None) -> None:
        super().__init__(latest)
        self.latest = cast("Entry", latest)

    def _describe(self) -> str:
        latest = f"the latest of {self.latest.key!r} is version {self.latest.ver}"
        return f"that version was dropped; {latest}"


class Unavailable(PaxosKVError):  # noqa: N818 - says what it is
    """The call did not end within its timeout, or it cannot tell how it ended.

    The message names the acceptors that did not answer, and why, or says what else the call waited
    for. A put, an update or a delete raises this before its timeout if other writers overtook it
    and it cannot tell whether its own entry was written (rule R7).

    Attributes:
        maybe: the entry that may have been written all the same, or may yet be; None: the call
            certainly wrote nothing. ``KV.settle`` finds out which. After a ``set``, the same
            ``set`` again does so too (rule R11), unless it was exclusive.
        proposal: identifies the write, so that ``KV.settle`` can tell that entry from an equal one
            of another writer.
    """

    def __init__(
        self, message: str = "", maybe: Entry | None = None, proposal: Proposal | None = None
    ) -> None:
        super().__init__(message, maybe, proposal)
        self.maybe = maybe
        self.proposal = proposal

    @property
    def reason(self) -> str:
        """The message, without the advice on how to settle the write."""
        message, *_ = self.args
        return str(message)

    def _describe(self) -> str:
        if self.maybe is None:
            return self.reason
        return f"{self.reason}; it may have been written all the same: settle(error) tells"


class LeaseLost(PaxosKVError):  # noqa: N818 - says what it is
    """A lock, or a value that was kept, could not be renewed in time, or somebody else has it."""

    def _describe(self) -> str:
        return f"{self.args[0]} was lost before the end of its block"


class LockTimeout(PaxosKVError):  # noqa: N818 - says what it is
    """Others had a lock for as long as the call was to wait for it."""

    def _describe(self) -> str:
        return f"others had the lock {self.args[0]!r} for {self.args[1]:g} s"


class TooLarge(PaxosKVError):  # noqa: N818 - says what it is
    """A key or a value is over its limit, or no version is left; the message says which."""


class ProtocolError(PaxosKVError):
    """An acceptor or a client sent something that breaks the rules of the protocol."""


class WrongCluster(PaxosKVError):  # noqa: N818 - says what it is
    """The acceptors that answer are not the members of one cluster."""


class ChangeRefused(PaxosKVError):  # noqa: N818 - says what it is
    """The members cannot be changed like this, and were not; the message says why."""


class DirectoryError(PaxosKVError):
    """A data directory cannot be used; the message says what to do instead."""


class StoreError(PaxosKVError):
    """An acceptor cannot read or write its store at the moment."""


class StoreDamaged(StoreError):  # noqa: N818 - says what it is
    """The store of an acceptor does not hold what the acceptor wrote there."""

    def _describe(self) -> str:
        return f"{self.args[0]}; its disk cannot be trusted, so this acceptor must not serve again"


def _brief(value: object, limit: int = 80) -> str:
    try:
        text = repr(value)
    except ValueError:  # Python will not print integers of more than 4300 digits
        return f"a very long {type(value).__name__}"
    return text if len(text) <= limit else f"{text[:limit]}…"
