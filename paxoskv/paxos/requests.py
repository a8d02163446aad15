"""Requests as arrays: the form that they have in a round and on the wire.

An array begins with the kind of the request. It is relative to its sender: ballots above 0 are the
sender's own, and so is a proposal whose owner is None. An array is therefore mostly plain numbers
and text, which need no conversion to objects and no item-by-item processing.

A response omits the replies that the client can predict: see :func:`implicit_reply`.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias, assert_never

from .messages import (
    FAST,
    NO_TOP,
    Accept,
    Ballot,
    Commit,
    Cursor,
    Drop,
    Fetch,
    Find,
    Follow,
    Forget,
    Found,
    Instance,
    Noted,
    Pass,
    Prepare,
    Promise,
    Proposal,
    ProposalId,
    Read,
    ReadLog,
    Reclaim,
    Reply,
    Report,
    Request,
    Scan,
    Status,
    Survey,
    Trace,
    Turn,
    Unanimous,
    Voted,
    Watch,
)

Array: TypeAlias = tuple[Any, ...]
"""A request as an array. Its first item is one of the kinds below."""

KIND: Final = 0
"""The index of the kind in an array."""

_VERSION: Final = 2
"""The index of the version in a Read, Prepare or Accept array."""

READ: Final = 0  # key, version
PREPARE: Final = 1  # key, version, number of the ballot
ACCEPT: Final = 2  # key, version, number of the ballot, owner or None, serial, value, append
COMMIT: Final = 3  # key, version, owner or None, serial; optionally the value
FIND: Final = 4  # key, below, the version that the sender knows to be chosen or -1
SCAN: Final = 5  # prefix, after; and True, if only live keys are wanted
STATUS: Final = 6
TURN: Final = 7  # key
PASS: Final = 8  # key
WATCH: Final = 9  # key, the version that the sender knows
FORGET: Final = 10  # number of a frame
FOLLOW: Final = 11  # prefix, incarnation, offset
SURVEY: Final = 12  # key, version, keys
FETCH: Final = 13  # pairs of a key and a version
DROP: Final = 14  # key, version
TRACE: Final = 15  # incarnation, offset
READ_LOG: Final = 16  # epoch, offset, after or None, checkpoint or None
RECLAIM: Final = 17
UNANIMOUS: Final = 18  # entries


def to_array(request: Request, sender: bytes) -> Array:
    """Return the array for a request, relative to its sender."""
    match request:
        case Accept((key, ver), ballot, ((owner, serial), value), append):
            assert ballot.proposer == sender or ballot == FAST, "a ballot is its proposer's own"
            own = None if owner == sender else owner
            return ACCEPT, key, ver, ballot.n, own, serial, value, append
        case Prepare((key, ver), ballot):
            assert ballot.proposer == sender, "a ballot is its proposer's own"
            return PREPARE, key, ver, ballot.n
        case Find(key, below):
            return FIND, key, below, NO_TOP
        case Read((key, ver)):
            return READ, key, ver
        case Commit((key, ver), (owner, serial), proposal):
            commit = COMMIT, key, ver, None if owner == sender else owner, serial
            return commit if proposal is None else (*commit, proposal.value)
        case Scan(prefix, after, live):
            return (SCAN, prefix, after, True) if live else (SCAN, prefix, after)
        case Status():
            return (STATUS,)
        case Turn(key):
            return TURN, key
        case Pass(key):
            return PASS, key
        case Watch(key, known):
            return WATCH, key, known
        case Forget(number):
            return FORGET, number
        case Follow():
            return FOLLOW, *request
        case Survey(start, keys):
            return SURVEY, *start, keys
        case Fetch(instances):
            return FETCH, instances
        case Drop(instance):
            return DROP, *instance
        case Trace():
            return TRACE, *request
        case ReadLog(cursor, checkpoint):
            return READ_LOG, *cursor, checkpoint
        case Reclaim():
            return (RECLAIM,)
        case Unanimous(entries):
            return UNANIMOUS, entries
        case _:
            assert_never(request)


def to_request(array: Array, sender: bytes) -> Request:
    """Return the request that an array represents. The array must be well-formed."""
    match array:
        case 2, key, ver, n, owner, serial, value, append:
            proposal = Proposal(ProposalId(owner or sender, serial), value)
            return Accept(Instance(key, ver), Ballot(n, sender) if n else FAST, proposal, append)
        case 1, key, ver, n:
            return Prepare(Instance(key, ver), Ballot(n, sender))
        case 4, key, below, _:
            return Find(key, below)
        case 0, key, ver:
            return Read(Instance(key, ver))
        case 3, key, ver, owner, serial, *rest:
            id_ = ProposalId(owner or sender, serial)
            return Commit(Instance(key, ver), id_, Proposal(id_, rest[0]) if rest else None)
        case 5, prefix, after, *live:
            return Scan(prefix, after, *live)
        case (6,):
            return Status()
        case 7, key:
            return Turn(key)
        case 8, key:
            return Pass(key)
        case 9, key, known:
            return Watch(key, known)
        case 10, number:
            return Forget(number)
        case 11, prefix, incarnation, offset:
            return Follow(prefix, incarnation, offset)
        case 12, key, ver, keys:
            return Survey(Instance(key, ver), keys)
        case 13, instances:
            return Fetch(instances)
        case 14, key, ver:
            return Drop(Instance(key, ver))
        case 15, incarnation, offset:
            return Trace(incarnation, offset)
        case 16, epoch, offset, after, checkpoint:
            return ReadLog(Cursor(epoch, offset, after), checkpoint)
        case (17,):
            return Reclaim()
        case 18, entries:
            return Unanimous(entries)
    raise AssertionError(f"{array!r:.100} is no request")


def in_protocol_6(array: Array) -> Array:
    """Return the request to send to a protocol 6 acceptor. Its reply is valid for the original."""
    match array:
        case 5, prefix, after, _:
            return SCAN, prefix, after
    return array


def implicit_reply(array: Array) -> Reply | None:
    """Return the reply that a response implies by omitting it, or None if the request has none.

    - Accept: the acceptor has voted, and knows no higher version.
    - Prepare, Read: the acceptor has no vote, and the previous version is the top.
    - Find: the acceptor has nothing above the version that the sender knows to be chosen. This is
      returned as "there is no version", which is safe: only the highest reported version counts,
      and any version that another reply reports is above the known one.
    - Commit, Pass, Forget, Drop, Unanimous: the request has arrived.
    """
    kind = array[KIND]
    if kind == ACCEPT:
        return Voted(array[_VERSION])
    if kind == FIND:
        return Found(NO_TOP, None, NO_TOP)
    if kind == PREPARE:
        return Promise(None, array[_VERSION] - 1)
    if kind == READ:
        return Report(None, array[_VERSION] - 1)
    return Noted() if kind in {COMMIT, PASS, FORGET, DROP, UNANIMOUS} else None
