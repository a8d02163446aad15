"""Conversion between messages and arrays of plain values, with validation of every field.

A message is an array that begins with a small integer, its kind; ``docs/protocol.md`` lists them.
Requests are described in :mod:`paxoskv.paxos.requests`. The functions that read messages treat
their input as untrusted. They raise :class:`ProtocolError` for anything that is not exactly one of
these arrays, with each number in its range.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Any, Final, TypeAlias, TypeVar, assert_never

from .._base.identity import ID_BYTES
from ..errors import ProtocolError
from ..limits import (
    MAX_BALLOT,
    MAX_BATCH_BYTES,
    MAX_ENCODED_VALUE_BYTES,
    MAX_EPOCH,
    MAX_KEY_BYTES,
    MAX_NUMBER,
    MAX_PAGE_KEYS,
    MAX_REASON_LENGTH,
    MAX_STORE_BYTES,
    MAX_VERSION,
    MAX_VOTE_LOG_PAGE,
)
from ..paxos.messages import (
    END,
    FAST,
    NO_TOP,
    Accept,
    Ballot,
    Changes,
    Chosen,
    Commit,
    Compacted,
    Copy,
    Cursor,
    Drop,
    Fetch,
    Fetched,
    Find,
    Follow,
    Forget,
    Found,
    Instance,
    Inventory,
    Knowledge,
    LatestChosen,
    LogPage,
    Noted,
    Observation,
    Page,
    Pass,
    Prepare,
    Promise,
    Proposal,
    ProposalId,
    Read,
    ReadLog,
    Reclaim,
    Reclaimed,
    Refusal,
    Reply,
    Report,
    Request,
    Scan,
    State,
    Status,
    Survey,
    Trace,
    Traced,
    Turn,
    Unanimous,
    Vote,
    Voted,
    Watch,
)
from ..paxos.requests import KIND

_MessageT = TypeVar("_MessageT")
_Kinds: TypeAlias = Sequence[tuple[range, Callable[..., _MessageT]]]

# --- Requests ----------------------------------------------------------------------


def read_request(array: Any, sender: bytes) -> Request:
    """Validate an untrusted array, and return the request that it encodes.

    Args:
        array: the array.
        sender: the id of the client that sent it.

    Raises:
        ProtocolError: the array is not a valid request.
    """
    return _message(array, _REQUESTS, sender)


def _message(array: Any, kinds: _Kinds[_MessageT], *given: bytes) -> _MessageT:
    if type(array) is not list or not array:
        raise ProtocolError("a message is an array that begins with its kind")
    kind = array[KIND]
    if type(kind) is not int or not 0 <= kind < len(kinds):
        raise ProtocolError(f"there is no message of kind {shown(kind)} here")
    fields, build = kinds[kind]
    if len(array) not in fields:
        raise ProtocolError(f"a message of kind {kind} does not have {len(array)} fields here")
    return build(*given, *array[1:])


def _read(_: bytes, key: Any, ver: Any) -> Read:
    return Read(_instance(key, ver))


def _prepare(sender: bytes, key: Any, ver: Any, n: Any) -> Prepare:
    return Prepare(_instance(key, ver), Ballot(integer(n, 1, MAX_BALLOT), sender))


def _accept(
    sender: bytes, key: Any, ver: Any, n: Any, owner: Any, serial: Any, value: Any, append: Any
) -> Accept:
    ballot = Ballot(integer(n, 1, MAX_BALLOT), sender) if n != 0 or type(n) is not int else FAST
    proposal = _proposal(sender if owner is None else owner, serial, value)
    return Accept(_instance(key, ver), ballot, proposal, _bool(append))


def _commit(sender: bytes, key: Any, ver: Any, owner: Any, serial: Any, *value: Any) -> Commit:
    id_ = _proposal_id(sender if owner is None else owner, serial)
    proposal = Proposal(id_, _value(value[0])) if value else None
    return Commit(_instance(key, ver), id_, proposal)


def _find(_: bytes, key: Any, below: Any, known: Any) -> Find:
    integer(known, NO_TOP, MAX_VERSION)
    return Find(_name(key), integer(below, 1, END))


def _scan(_: bytes, prefix: Any, after: Any, *live: Any) -> Scan:
    return Scan(_name(prefix), _name(after), *map(_bool, live))


def _status(_: bytes) -> Status:
    return Status()


def _turn(_: bytes, key: Any) -> Turn:
    return Turn(_key(key))


def _pass(_: bytes, key: Any) -> Pass:
    return Pass(_key(key))


def _watch(_: bytes, key: Any, known: Any) -> Watch:
    return Watch(_key(key), _top(known))


def _forget(_: bytes, number: Any) -> Forget:
    return Forget(integer(number, 0, MAX_NUMBER))


def _follow(_: bytes, prefix: Any, incarnation: Any, offset: Any) -> Follow:
    return Follow(_name(prefix), _incarnation(incarnation), integer(offset, 0, MAX_NUMBER))


def _survey(_: bytes, key: Any, ver: Any, keys: Any) -> Survey:
    return Survey(_instance(key, ver), _instances(keys, 0, MAX_PAGE_KEYS))


def _fetch(_: bytes, instances: Any) -> Fetch:
    return Fetch(_instances(instances, 1, MAX_PAGE_KEYS))


def _drop(_: bytes, key: Any, ver: Any) -> Drop:
    return Drop(_instance(key, ver))


def _trace(_: bytes, incarnation: Any, offset: Any) -> Trace:
    return Trace(_incarnation(incarnation), integer(offset, 0, MAX_NUMBER))


def _read_log(_: bytes, epoch: Any, offset: Any, after: Any, checkpoint: Any) -> ReadLog:
    number = None if checkpoint is None else integer(checkpoint, 0, MAX_NUMBER)
    return ReadLog(_cursor(epoch, offset, after), number)


def _reclaim(_: bytes) -> Reclaim:
    return Reclaim()


def _unanimous(_: bytes, entries: Any) -> Unanimous:
    if type(entries) is not bytes or len(entries) > MAX_BATCH_BYTES:
        raise ProtocolError(f"expected at most {MAX_BATCH_BYTES} bytes, not {shown(entries)}")
    return Unanimous(entries)


# --- Replies -----------------------------------------------------------------------


def reply_array(reply: Reply) -> tuple[object, ...]:
    """Return the array for a reply."""
    match reply:  # the most frequent first
        case Voted():
            return (2, *reply)
        case Found():
            ver, observation, top = reply
            return (7, ver, _observation_array(observation), top)
        case Report(voted, top):
            return (0, _observation_array(voted), top)
        case Promise(voted, top):
            return (1, _observation_array(voted), top)
        case Refusal((n, proposer), voted, top):
            return (3, n, proposer, _observation_array(voted), top)
        case Chosen(((owner, serial), value), top):
            return (4, owner, serial, value, top)
        case Compacted(latest, ((owner, serial), value), top):
            return (5, latest, owner, serial, value, top)
        case Noted():
            return (6,)
        case Page(items, after):
            return (
                8,
                [(key, ver, _observation_array(observation)) for key, ver, observation in items],
                after,
            )
        case State(release, keys, size):
            return (9, release, keys, size)
        case LatestChosen(ver, proposal):
            return (10, ver, _observation_array(proposal))
        case Changes(incarnation, offset, items):
            changed = (
                None
                if items is None
                else [(key, ver, _observation_array(chosen)) for key, ver, chosen in items]
            )
            return (11, incarnation, offset, changed)
        case Inventory(inventory, end):
            return (12, [(key, ver, int(has)) for key, ver, has in inventory], end)
        case Fetched(copies):
            return (13, [None if copy is None else _copy_array(copy) for copy in copies])
        case Traced():
            return (14, *reply)
        case LogPage():
            return (15, *reply)
        case Reclaimed(done):
            return (16, done)
        case _:
            assert_never(reply)


def _copy_array(copy: Copy) -> tuple[object, ...]:
    ver, ((owner, serial), value), is_floor = copy
    return ver, owner, serial, value, is_floor


def _observation_array(observation: Observation | None) -> tuple[object, ...] | None:
    match observation:
        case None:
            return None
        case Proposal():
            (owner, serial), value = observation
            return (owner, serial, value)
        case Vote():
            (n, proposer), ((owner, serial), value), append = observation
            return (n, proposer, owner, serial, value, append)


def read_reply(array: Any) -> Reply:
    """Validate an untrusted array, and return the reply that it encodes.

    Raises:
        ProtocolError: the array is not a valid reply.
    """
    return _message(array, _REPLIES)


def _report(voted: Any, top: Any) -> Report:
    return Report(_vote(voted), _top(top))


def _promise(voted: Any, top: Any) -> Promise:
    return Promise(_vote(voted), _top(top))


def _voted(top: Any, contended: Any) -> Voted:
    return Voted(_top(top), _bool(contended))


def _refusal(n: Any, proposer: Any, voted: Any, top: Any) -> Refusal:
    return Refusal(_ballot(n, proposer), _vote(voted), _top(top))


def _chosen(owner: Any, serial: Any, value: Any, top: Any) -> Chosen:
    return Chosen(_proposal(owner, serial, value), _top(top))


def _compacted(latest: Any, owner: Any, serial: Any, value: Any, top: Any) -> Compacted:
    proposal = _proposal(owner, serial, value)
    return Compacted(integer(latest, 0, MAX_VERSION), proposal, _top(top))


def _noted() -> Noted:
    return Noted()


def _found(ver: Any, observation: Any, top: Any) -> Found:
    return Found(_top(ver), _observation(observation), _top(top))


def _page(items: Any, after: Any) -> Page:
    if type(items) is not list or len(items) > MAX_PAGE_KEYS:
        raise ProtocolError(f"expected at most {MAX_PAGE_KEYS} keys, not {shown(items)}")
    return Page(tuple(map(_page_item, items)), None if after is None else _key(after))


def _page_item(item: Any) -> tuple[str, int, Observation]:
    if type(item) is not list or len(item) != 3:
        raise ProtocolError(f"expected [key, version, sight], not {shown(item)}")
    key, ver, encoded = item
    observation = _observation(encoded)
    if observation is None:
        raise ProtocolError("a page shows only what there is")
    return _key(key), integer(ver, 0, MAX_VERSION), observation


def _state(release: Any, keys: Any, size: Any) -> State:
    return State(
        text(release, MAX_REASON_LENGTH),
        integer(keys, 0, MAX_STORE_BYTES),
        integer(size, 0, MAX_STORE_BYTES),
    )


def _told(ver: Any, proposal: Any) -> LatestChosen:
    observation = _observation(proposal)
    if isinstance(observation, Vote):
        raise ProtocolError("a vote is nothing that can be told")
    return LatestChosen(_top(ver), observation)


def _changes(incarnation: Any, offset: Any, items: Any) -> Changes:
    changed = None if items is None else _page(items, None).items
    if any(isinstance(observation, Vote) for _, _, observation in changed or ()):
        raise ProtocolError("a vote is nothing that can be told")
    return Changes(_incarnation(incarnation), integer(offset, 0, MAX_NUMBER), changed)  # type: ignore[arg-type]


def _inventory(items: Any, end: Any) -> Inventory:
    inventory = (*map(_inventory_item, array_of(items, 0, MAX_PAGE_KEYS)),)
    return Inventory(inventory, None if end is None else _instance(*array_of(end, 2, 2)))


_KNOWLEDGE: Final = tuple(Knowledge)


def _inventory_item(item: Any) -> tuple[str, int, Knowledge]:
    key, ver, has = array_of(item, 3, 3)
    return (
        _name(key),
        integer(ver, 0, MAX_VERSION),
        _KNOWLEDGE[integer(has, 0, len(_KNOWLEDGE) - 1)],
    )


def _fetched(items: Any) -> Fetched:
    return Fetched((*map(_copy, array_of(items, 1, MAX_PAGE_KEYS)),))


def _copy(item: Any) -> Copy | None:
    if item is None:
        return None
    ver, owner, serial, value, is_floor = array_of(item, 5, 5)
    return Copy(integer(ver, 0, MAX_VERSION), _proposal(owner, serial, value), _bool(is_floor))


def _traced(incarnation: Any, offset: Any, keys: Any) -> Traced:
    firsts = None if keys is None else _instances(keys, 0, MAX_VOTE_LOG_PAGE)
    return Traced(_incarnation(incarnation), integer(offset, 0, MAX_NUMBER), firsts)


def _log_page(entries: Any, cursor: Any, end: Any, checkpoint: Any, is_saved: Any) -> LogPage:
    if type(entries) is not bytes:
        raise ProtocolError(f"expected entries of a change log, not {shown(entries)}")
    return LogPage(
        entries,
        _cursor(*array_of(cursor, 3, 3)),
        integer(end, 0, MAX_NUMBER),
        None if checkpoint is None else integer(checkpoint, 0, MAX_NUMBER),
        _bool(is_saved),
    )


def _reclaimed(done: Any) -> Reclaimed:
    return Reclaimed(_bool(done))


def _by_kind(*functions: Callable[..., _MessageT], given: int = 0) -> _Kinds[_MessageT]:
    """Pair each decoder function with the array lengths that it accepts.

    Args:
        *functions: take the items of the array after the first, which is the kind.
        given: how many arguments they get before these items.
    """
    kinds = []
    for function in functions:
        parameters = signature(function).parameters.values()
        most = 1 + len(parameters) - given
        may_lack_one = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        kinds.append((range(most - may_lack_one, most + 1), function))
    return kinds


# The index is the kind of the message. Each function validates the fields and builds the message.
_REQUESTS: Final[_Kinds[Request]] = _by_kind(
    _read,
    _prepare,
    _accept,
    _commit,
    _find,
    _scan,
    _status,
    _turn,
    _pass,
    _watch,
    _forget,
    _follow,
    _survey,
    _fetch,
    _drop,
    _trace,
    _read_log,
    _reclaim,
    _unanimous,
    given=1,
)
_REPLIES: Final[_Kinds[Reply]] = _by_kind(
    _report,
    _promise,
    _voted,
    _refusal,
    _chosen,
    _compacted,
    _noted,
    _found,
    _page,
    _state,
    _told,
    _changes,
    _inventory,
    _fetched,
    _traced,
    _log_page,
    _reclaimed,
)

# --- Fields ------------------------------------------------------------------------


def integer(item: Any, low: int, high: int) -> int:
    """Return ``item`` if it is an integer in this range, or raise :class:`ProtocolError`."""
    if type(item) is int and low <= item <= high:
        return item
    raise ProtocolError(f"expected an integer from {low} to {high}, not {shown(item)}")


def array_of(item: Any, least: int, most: int) -> list[Any]:
    """Return ``item`` if it is an array with a length in range, or raise :class:`ProtocolError`."""
    if type(item) is list and least <= len(item) <= most:
        return item
    raise ProtocolError(f"expected an array of {least} to {most} items, not {shown(item)}")


def identifier(item: Any) -> bytes:
    """Return ``item`` if it is a valid id, or raise :class:`ProtocolError`."""
    if type(item) is bytes and len(item) == ID_BYTES:
        return item
    raise ProtocolError(f"expected an id of {ID_BYTES} bytes, not {shown(item)}")


def _incarnation(item: Any) -> bytes:
    return b"" if item == b"" else identifier(item)


def _bool(item: Any) -> bool:
    if type(item) is bool:
        return item
    raise ProtocolError(f"expected true or false, not {shown(item)}")


def text(item: Any, limit: int) -> str:
    """Return ``item`` if it is a string of at most this length, or raise :class:`ProtocolError`."""
    # The text is shown in a terminal, so control characters are refused.
    if type(item) is str and len(item) <= limit and item.isprintable():
        return item
    raise ProtocolError(f"expected a text of at most {limit} characters, not {shown(item)}")


def _top(item: Any) -> int:
    return integer(item, NO_TOP, MAX_VERSION)


def _name(item: Any) -> str:
    """Return a key or "", which is both the empty prefix and the key that stores the membership."""
    if type(item) is not str or _is_long(item):
        raise ProtocolError(f"expected at most {MAX_KEY_BYTES} bytes, not {shown(item)}")
    return item


def _is_long(text: str) -> bool:
    """Return whether a text is too long for a key."""
    # No character takes more than four bytes, so most keys need not be encoded for this check.
    return 4 * len(text) > MAX_KEY_BYTES and len(text.encode()) > MAX_KEY_BYTES


def _key(item: Any) -> str:
    if type(item) is not str or not item or _is_long(item):
        raise ProtocolError(f"expected a key of 1 to {MAX_KEY_BYTES} bytes, not {shown(item)}")
    return item


def _instance(key: Any, ver: Any) -> Instance:
    return Instance(_name(key), integer(ver, 0, MAX_VERSION))


def _instances(item: Any, least: int, most: int) -> tuple[Instance, ...]:
    return tuple(_instance(*array_of(pair, 2, 2)) for pair in array_of(item, least, most))


def _cursor(epoch: Any, offset: Any, after: Any) -> Cursor:
    key = None if after is None else _name(after)
    return Cursor(integer(epoch, 0, MAX_EPOCH), integer(offset, 0, MAX_NUMBER), key)


def _ballot(n: Any, proposer: Any) -> Ballot:
    if n == 0 and type(n) is int:
        if proposer != FAST.proposer:
            raise ProtocolError("ballot 0 belongs to nobody")
        return FAST
    return Ballot(integer(n, 1, MAX_BALLOT), identifier(proposer))


def _proposal_id(owner: Any, serial: Any) -> ProposalId:
    return ProposalId(identifier(owner), integer(serial, 1, MAX_BALLOT))


def _proposal(owner: Any, serial: Any, value: Any) -> Proposal:
    return Proposal(_proposal_id(owner, serial), _value(value))


def _value(item: Any) -> bytes | None:
    if item is None or (type(item) is bytes and len(item) <= MAX_ENCODED_VALUE_BYTES):
        return item
    raise ProtocolError(
        f"expected a value of at most {MAX_ENCODED_VALUE_BYTES} bytes, not {shown(item)}"
    )


def _vote(item: Any) -> Vote | None:
    if item is None:
        return None
    if type(item) is not list or len(item) != 6:
        raise ProtocolError(f"expected a vote, not {shown(item)}")
    n, proposer, owner, serial, value, append = item
    return Vote(_ballot(n, proposer), _proposal(owner, serial, value), _bool(append))


def _observation(item: Any) -> Observation | None:
    if type(item) is list and len(item) == 3:
        return _proposal(*item)
    return _vote(item)


def shown(item: object) -> str:
    """Return a short description of an untrusted item that is safe to log."""
    match item:
        case str() | bytes() | list() | dict():
            return f"a {type(item).__name__} of length {len(item)}"
        case int() if abs(item) >= 2**64:
            return "a huge int"
        case _:
            return repr(item)[:40]


# --- Sizes -------------------------------------------------------------------------


def size_of(reply: Reply) -> int:
    """Return the approximate size of a reply in a frame, in bytes."""
    match reply:
        case (
            Found(_, observation)
            | Promise(observation)
            | Report(observation)
            | Refusal(_, observation)
        ):
            return _size_of_observation(observation)
        case Chosen(observation) | Compacted(_, observation) | LatestChosen(_, observation):
            return _size_of_observation(observation)
        case Page(items) | Changes(_, _, tuple(items)):
            return sum(
                [4 * len(key) + _size_of_observation(observation) for key, _, observation in items]
            )
        case Inventory() | Fetched() | Traced() | LogPage():
            return MAX_BATCH_BYTES  # so that such a reply ends its frame
        case _:
            return _FIXED_BYTES


_FIXED_BYTES: Final = 128  # of all fields but the value


def _size_of_observation(observation: Observation | None) -> int:
    proposal = observation.proposal if isinstance(observation, Vote) else observation
    return _FIXED_BYTES + (0 if proposal is None else len(proposal.value or b""))
