"""The Paxos message types: ballots, proposals, votes, requests and replies.

All of them are immutable tuples: they can be compared, hashed, sent and stored.
The terms are those of Lamport, *Paxos Made Simple* (2001), section 2, and, for
ballot 0, of his *Fast Paxos* (2006).
"""

from __future__ import annotations

from enum import IntEnum
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

from .._proposal import Proposal as Proposal
from .._proposal import ProposalId as ProposalId
from ..limits import MAX_VERSION

AcceptorId: TypeAlias = bytes
"""The identity of one acceptor: 16 random bytes, generated when it is created (rule R10)."""

NO_TOP: Final = -1
"""The ``top`` of a key for which an acceptor has no vote and knows no chosen version."""

END: Final = MAX_VERSION + 1
"""A number above every version: a :class:`Find` below it finds the highest version of all."""

MEMBERS: Final = ""
"""The reserved membership key. Its version E holds the members that succeed those of epoch E."""


class Instance(NamedTuple):
    """One instance of single-decree Paxos: one version of one key."""

    key: str
    ver: int


class Ballot(NamedTuple):
    """A ballot, ordered by its number and then by its proposer.

    Proposers use ``n >= 1`` with an id of their own. All of them share :data:`FAST`.
    """

    n: int
    proposer: bytes


FAST: Final = Ballot(0, b"")
"""Ballot 0, the shared *fast* ballot, promised by every acceptor from the start."""


class Vote(NamedTuple):
    """A vote of one acceptor: for this proposal, at this ballot.

    ``append``: the vote was cast on condition that the key had no higher version. Other
    proposers adopt such a proposal only if R4 obliges them to: the original proposer may have
    abandoned it (R7).
    """

    ballot: Ballot
    proposal: Proposal
    append: bool = False


Observation: TypeAlias = Vote | Proposal
"""What an acceptor reports for an instance: the proposal that it knows to be chosen, or else its
vote."""


# --- Requests: from a client to an acceptor -----------------------------------------


class Read(NamedTuple):
    """Ask what an acceptor knows of an instance, without asking for a promise or a vote."""

    instance: Instance


class Prepare(NamedTuple):
    """Phase 1a: ask for the promise to refuse every ballot below this one."""

    instance: Instance
    ballot: Ballot


class Accept(NamedTuple):
    """Phase 2a: ask for a vote for this proposal at this ballot.

    ``append``: the acceptor may vote only if the key has no higher version (rule R7).
    """

    instance: Instance
    ballot: Ballot
    proposal: Proposal
    append: bool = False


class Commit(NamedTuple):
    """Notify an acceptor that the proposal with this id is chosen (rule R8).

    If ``proposal`` is None, only an acceptor that voted for that proposal can use the message.
    """

    instance: Instance
    id: ProposalId
    proposal: Proposal | None


class Find(NamedTuple):
    """Ask for the highest version below ``below`` with a vote, or known to be chosen."""

    key: str
    below: int


class Scan(NamedTuple):
    """Ask for a page of the keys that begin with ``prefix`` and come after ``after``.

    ``live``: the acceptor may omit keys whose top is a tombstone that it knows to be chosen.
    """

    prefix: str
    after: str
    live: bool = False


class Turn(NamedTuple):
    """Ask for the write turn of a key. Turns are granted in the order of the requests.

    The reply is sent when the turn is granted. Safety does not depend on turns: the reply may also
    come earlier, and a client may write the key without a turn.
    """

    key: str


class Pass(NamedTuple):
    """Pass the write turn of a key to the next client in the writer queue. See :class:`Turn`."""

    key: str


class Watch(NamedTuple):
    """Ask for a version of a key above ``known``. The reply comes when one is chosen."""

    key: str
    known: int


class Forget(NamedTuple):
    """Cancel the Watch or Follow that the client sent in the frame with this number."""

    number: int


class Follow(NamedTuple):
    """Ask which keys that begin with ``prefix`` have changed. The reply comes once there are some.

    An acceptor numbers the changes of its keys: these numbers are *offsets* in its feed. A feed is
    not permanent, and ``incarnation`` identifies it. A client that knows no feed yet sends ``b""``.
    """

    prefix: str
    incarnation: bytes
    offset: int


class Status(NamedTuple):
    """Ask an acceptor for its release, its number of keys, and its size on disk."""


class Survey(NamedTuple):
    """Ask which instances from ``start`` on have a vote, or are known to be chosen.

    ``keys``: survey only these keys, in order, each from the given version on; empty: all keys.
    """

    start: Instance
    keys: tuple[Instance, ...]


class Fetch(NamedTuple):
    """Ask what is chosen for these instances."""

    instances: tuple[Instance, ...]


class Drop(NamedTuple):
    """Ask an acceptor to drop all versions below this one, if it knows this one to be chosen."""

    instance: Instance


class Trace(NamedTuple):
    """Ask for the keys in the vote log since an offset. The fields are as in a :class:`Follow`."""

    incarnation: bytes
    offset: int


class Cursor(NamedTuple):
    """A reader's position in the change log of an acceptor.

    Attributes:
        epoch: the number of the epoch in which the cursor is valid.
        offset: the offset of the next entries.
        after: the key after which a listing of all keys continues; None: there is no listing.
    """

    epoch: int
    offset: int
    after: str | None


class ReadLog(NamedTuple):
    """Ask for the next page of an acceptor's change log, and for a checkpoint.

    ``checkpoint``: the number from the last reply; None: a checkpoint of all changes so far.
    """

    cursor: Cursor
    checkpoint: int | None


class Reclaim(NamedTuple):
    """Ask an acceptor to free the disk space of dropped versions, and whether it has done so."""


class Unanimous(NamedTuple):
    """A hint: every member of the epoch has voted for these versions at ballot 0.

    ``entries`` has keys with versions, as :mod:`paxoskv.wire.changelog` encodes them.
    """

    entries: bytes


Request: TypeAlias = (
    Read
    | Prepare
    | Accept
    | Commit
    | Find
    | Scan
    | Status
    | Turn
    | Pass
    | Watch
    | Forget
    | Follow
    | Survey
    | Fetch
    | Drop
    | Trace
    | Reclaim
    | ReadLog
    | Unanimous
)

# --- Replies. Most replies about one key carry the acceptor's ``top`` of that key -----


class Report(NamedTuple):
    """The reply to a :class:`Read`, if the acceptor does not know what is chosen."""

    voted: Vote | None
    top: int


class Promise(NamedTuple):
    """Phase 1b: the acceptor has promised the ballot. ``voted`` is its latest vote, or None."""

    voted: Vote | None
    top: int


class Voted(NamedTuple):
    """Phase 2b: the acceptor has voted for the proposal.

    ``contended``: other clients hold or await the write turn of the key; see :class:`Turn`.
    """

    top: int
    contended: bool = False


class Refusal(NamedTuple):
    """The acceptor has neither promised nor voted.

    It has promised a higher ballot; or it has voted for another proposal at this ballot; or it
    was asked for an append, and the key has a higher version.
    """

    promised: Ballot
    voted: Vote | None
    top: int


class Chosen(NamedTuple):
    """The acceptor knows that this proposal is chosen, so the instance is decided (R3)."""

    proposal: Proposal
    top: int


class Compacted(NamedTuple):
    """The acceptor has dropped the version that it was asked about (R9).

    ``latest`` is the latest version that the acceptor knows to be chosen, and ``proposal`` is the
    proposal chosen for that version.
    """

    latest: int
    proposal: Proposal
    top: int


class Noted(NamedTuple):
    """The acknowledgement of a Commit, a Pass, a Forget, a Drop or a Unanimous.

    An acknowledged commit need not be durable (rule R8).
    """


class Found(NamedTuple):
    """The reply to a :class:`Find`: the version, and the acceptor's observation of it.

    If there is no such version, ``ver`` is :data:`NO_TOP` and ``observation`` is None.
    """

    ver: int
    observation: Observation | None
    top: int


class LatestChosen(NamedTuple):
    """The reply to a :class:`Turn`: the latest version that the acceptor knows to be chosen.

    If it knows none, ``ver`` is :data:`NO_TOP` and ``proposal`` is None. A :class:`Watch` gets
    that empty reply if the acceptor knows no newer version and will not wait for one.

    This reply need not wait for an fsync. The choice depends only on the votes of a quorum, which
    are already durable, so it holds even if this acceptor loses its record of the choice.
    """

    ver: int
    proposal: Proposal | None


class Changes(NamedTuple):
    """The reply to a :class:`Follow`: the keys that have changed up to ``offset``, in feed order.

    Each key comes with the latest version that the acceptor knows to be chosen, and its proposal.
    ``items`` is None if the acceptor cannot determine what has changed since the client's offset.
    The client must then read all keys, and can follow from the offset in this reply.
    Like :class:`LatestChosen`, this reply need not wait for an fsync.
    """

    incarnation: bytes
    offset: int
    items: tuple[tuple[str, int, Proposal], ...] | None


class Page(NamedTuple):
    """The reply to a :class:`Scan`: keys in order, each with its top version and its observation.

    ``after``: the key after which the next page begins, or None on the last page. It may be above
    the last item, because the acceptor examines a bounded number of keys and may omit some.
    """

    items: tuple[tuple[str, int, Observation], ...]
    after: str | None


class State(NamedTuple):
    """The reply to a :class:`Status`: release, number of keys, bytes on disk."""

    release: str
    keys: int
    size: int


class Knowledge(IntEnum):
    """How much an acceptor knows about an instance, in increasing order."""

    VOTE = 0
    CHOSEN = 1
    FLOOR = 2  # the acceptor knows what is chosen, and has dropped all versions below


class Inventory(NamedTuple):
    """The reply to a :class:`Survey`: keys and versions in order, each with a :class:`Knowledge`.

    ``end``: the first instance that the acceptor has not examined; None: there are no more.
    """

    items: tuple[tuple[str, int, Knowledge], ...]
    end: Instance | None


class Copy(NamedTuple):
    """A version and its chosen proposal. ``is_floor``: all versions below it were dropped."""

    ver: int
    proposal: Proposal
    is_floor: bool


class Fetched(NamedTuple):
    """The reply to a :class:`Fetch`: one item per instance, for a non-empty prefix of the request.

    For a version that was dropped, the item is the floor. None: not known to be chosen.
    """

    items: tuple[Copy | None, ...]


class Traced(NamedTuple):
    """The reply to a :class:`Trace`: the keys up to ``offset``, each with its lowest version.

    ``keys`` is None if the acceptor's vote log does not cover the requested offset.
    """

    incarnation: bytes
    offset: int
    keys: tuple[Instance, ...] | None


class LogPage(NamedTuple):
    """The reply to a :class:`ReadLog`.

    Attributes:
        entries: keys with their tops, as :mod:`paxoskv.wire.changelog` encodes them.
        cursor: where the reader continues once it has learned these entries.
        end: the offset at which the log ends.
        checkpoint: the number of the requested checkpoint; None: the acceptor keeps no log.
        is_saved: whether that checkpoint is durable, so that its entries are before ``end``.
    """

    entries: bytes
    cursor: Cursor
    end: int
    checkpoint: int | None
    is_saved: bool


class Reclaimed(NamedTuple):
    """The reply to a :class:`Reclaim`. Unless ``done``, the work continues in the background."""

    done: bool


WithTop: TypeAlias = Report | Promise | Voted | Refusal | Chosen | Compacted | Found

Reply: TypeAlias = (
    WithTop
    | Noted
    | LatestChosen
    | Changes
    | Page
    | State
    | Inventory
    | Fetched
    | Traced
    | Reclaimed
    | LogPage
)


def answers(reply: Reply, request: Request) -> bool:
    """Return whether an acceptor that follows the protocol may give this reply to this request."""
    match request:
        case Accept() if isinstance(reply, Voted):
            return True
        case Find(_, below):
            match reply:
                case Found(ver, observation):
                    return ver < below and (observation is None) == (ver == NO_TOP)
                case Compacted(latest):
                    return latest >= below
        case Prepare(instance, ballot) | Accept(instance, ballot):
            match reply:
                case Promise(voted):
                    allowed = voted is None or voted.ballot <= ballot
                    return isinstance(request, Prepare) and allowed
                case Refusal(promised, voted):
                    return promised >= ballot and (voted is None or voted.ballot <= promised)
                case Chosen():
                    return True
                case Compacted(latest):
                    return latest > instance.ver
        case Read(instance):
            match reply:
                case Report() | Chosen():
                    return True
                case Compacted(latest):
                    return latest > instance.ver
        case Commit() | Pass() | Forget() | Drop() | Unanimous():
            return isinstance(reply, Noted)
        case Turn():
            match reply:
                case LatestChosen(ver, proposal):
                    return (proposal is None) == (ver == NO_TOP)
        case Watch(_, known):
            match reply:
                case LatestChosen(ver, proposal):
                    return ver == NO_TOP if proposal is None else ver > known
        case Follow(prefix, incarnation, offset):
            match reply:
                case Changes(same, until, changed):
                    return changed is None or (
                        same == incarnation
                        and until >= offset
                        and all(key.startswith(prefix) for key, _, _ in changed)
                    )
        case Scan(prefix, after):
            match reply:
                case Page(items, last):
                    keys = [key for key, _, _ in items]
                    return (
                        all(key.startswith(prefix) for key in keys)
                        and all(low < high for low, high in pairwise((after, *keys)))
                        and (last is None or (last > after and last >= max(keys, default="")))
                    )
        case Status():
            return isinstance(reply, State)
        case Survey(start):
            return isinstance(reply, Inventory) and (reply.end is None or reply.end > start)
        case Fetch(instances):
            return isinstance(reply, Fetched) and 0 < len(reply.items) <= len(instances)
        case Reclaim():
            return isinstance(reply, Reclaimed)
        case Trace():
            return isinstance(reply, Traced)
        case ReadLog():
            return isinstance(reply, LogPage)
    return False
