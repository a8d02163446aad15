"""``/v1/txn``: runs the operations of :mod:`._draft` in the cheapest way that is atomic.

- One write without a session is a plain write. OpenTofu overwrites 512 KiB that way, and the old
  and new value together would be too large for a transaction.
- A request that only gets keys is a ``get_many``.
- Any other is a transaction. It also reads the record of each session that matters, so **no write
  that ``check-session`` guards takes effect after the end of that session**.

A key whose holder has ended is first freed, as for any request, and the operations then run again.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from typing import Any, Final, TypeAlias

from paxoskv._base.gateway_keys import Content, session_key
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.features.atomic_reads import read_many
from paxoskv.entry import Entry
from paxoskv.limits import MAX_TRANSACTION_KEYS
from paxoskv.net.http import Response
from paxoskv.paxos.operation import value_of
from paxoskv.transactions import Plan, Seen, Writes, check_size, transact, written_version

from ._draft import GETS, READS, WRITES, Draft, Operation, quoted
from ._formats import ApiCall, as_json, to_fields, to_number
from ._keys import Version, to_version, to_write
from ._kv_endpoints import Store, check_access, check_value_size
from ._refusals import bad_request, contended, too_large, unsupported
from ._session_endpoints import check_owner, is_session_id
from ._sessions import Session
from ._writes import encoded, entry_of, settling
from .limits import MAX_ATTEMPTS, MAX_TRANSACTION_READ_BYTES
from .tokens import Token

_KINDS: Final = "kv", "node", "service", "check"
_FIELDS: Final = "verb", "key", "value", "flags", "index", "session"
_WITH_SESSION: Final = "lock", "unlock", "check-session"

_MAX_KEYS: Final = 4 * MAX_TRANSACTION_KEYS
"""An operation needs its key and its session, and the record and shadow of a former holder."""

_Outcome: TypeAlias = tuple[Draft, Callable[[str], int]]
"""The draft that counts, and the version of each key that it has written."""


class _OrphansError(Exception):
    """The keys in the arguments name sessions that have ended."""


async def transaction(store: Store, call: ApiCall) -> Response:
    """Answer a transaction. The token's rights are checked for all keys before any is read."""
    given = call.json()
    if not isinstance(given, list):
        raise bad_request("Request decode failed: expected a JSON array")
    if len(given) > MAX_TRANSACTION_KEYS:
        raise too_large("the transaction", f"{MAX_TRANSACTION_KEYS} operations")
    parsed = [_parse(call.token, each) for each in given]
    if errors := {at: each for at, each in enumerate(parsed) if isinstance(each, str)}:
        return _failure(errors)
    operations = [each for each in parsed if isinstance(each, Operation)]
    async with call.slot():
        draft, versions = await _run(store, call, operations)
    if draft.errors:
        return _failure(draft.errors)
    return as_json({"Results": draft.results(versions), "Errors": None})


def _failure(errors: dict[int, str]) -> Response:
    shown = [{"OpIndex": number, "What": why} for number, why in errors.items()]
    return as_json({"Results": None, "Errors": shown}, HTTPStatus.CONFLICT)


def _parse(token: Token, given: object) -> Operation | str:
    """Decode an operation, and check its rights. Return it, or an error that Consul lists."""
    kinds = to_fields(given, _KINDS)
    if kinds.keys() - {"kv"}:
        raise unsupported("paxoskv supports only KV operations")
    fields = to_fields(kinds.get("kv"), _FIELDS)
    verb, key, id_, text = (_text(fields, name) for name in ("Verb", "Key", "Session", "Value"))
    try:  # like Go, skip line breaks: many encoders wrap their lines
        value = b64decode(text.replace("\r", "").replace("\n", ""), validate=True)
    except ValueError:
        raise bad_request(
            f"Request decode failed: the Value of {quoted(key)} is not base64"
        ) from None
    if verb in {"get-tree", "delete-tree"}:
        raise unsupported(f"paxoskv cannot make {verb} atomic; use /v1/kv/ with ?recurse")
    if not key or verb not in READS + WRITES:
        return f"unknown KV verb {quoted(verb)}" if key else "Must provide key"
    check_access(token, key, write=verb in WRITES)
    check_value_size(len(value))
    flags, cas = (to_number(fields.get(name.lower(), 0), name) for name in ("Flags", "Index"))
    return Operation(verb, key, value, flags, cas, id_.lower() if verb in _WITH_SESSION else "")


def _text(fields: Mapping[str, Any], name: str) -> str:
    try:
        return str.encode(fields.get(name.lower(), "")).decode()
    except (TypeError, UnicodeError):
        raise bad_request(f"Request decode failed: a {name} is not text in UTF-8") from None


async def _run(store: Store, call: ApiCall, operations: list[Operation]) -> _Outcome:
    verbs = [each.verb for each in operations]
    if len(verbs) == 1 and verbs[0] in WRITES and verbs[0] not in _WITH_SESSION:
        return await _write_one(store, operations)
    run = _get if all(each in GETS for each in verbs) else _transact
    for _ in range(MAX_ATTEMPTS):
        try:
            return await run(store, call, operations)
        except _OrphansError as error:
            await map_concurrently(store.keys.read, error.args)
    raise contended()


async def _write_one(store: Store, operations: list[Operation]) -> _Outcome:
    key, drafts = operations[0].key, list[Draft]()

    def decide(old: Version) -> Content | None:
        if operations[0].verb.startswith("delete"):  # as a DELETE does, it frees a stuck lock
            old = old._replace(is_python_lock=False)
        drafts[:] = [Draft(store.keys, {key: old})]
        return drafts[0].run(operations).get(key)

    written = await store.keys.change(key, decide)
    return drafts[0], lambda _: written.ver if written else 0


async def _get(store: Store, call: ApiCall, operations: list[Operation]) -> _Outcome:
    if len(operations) == 1:  # it costs no more than a GET
        found = {operations[0].key: await store.keys.read(operations[0].key)}
    else:
        found = await _read_together(store, operations)
    (draft := Draft(store.keys, found)).run(operations)
    call.request.until_sent.enter_context(call.share.buffering(draft, draft.size))
    return draft, lambda _: 0


async def _read_together(store: Store, operations: list[Operation]) -> dict[str, Version]:
    seen = await read_many(store.kv._whole, [*{each.key: None for each in operations}])
    _check_read(operations, seen)
    found = {key: to_version(entry_of(key, known)) for key, known in seen.items()}
    holders = [*{each.content.session for each in found.values()} - {""}]
    sessions = await map_concurrently(store.sessions.get, holders) if holders else ()
    _check_holders(found, {each.id for each in sessions if each}.__contains__)
    return found


async def _transact(store: Store, call: ApiCall, operations: list[Operation]) -> _Outcome:
    keys, sessions = [*{each.key: None for each in operations}], store.sessions
    last: list[_Outcome] = []
    reserved = call.request.until_sent.enter_context(ExitStack())

    def draft_writes(seen: Seen, read: Callable[[str], Entry | None]) -> Writes:
        def own_session(id_: str) -> Session | None:
            session = sessions.get_in(read, id_) if is_session_id(id_) else None
            return check_owner(session, call.token)

        _check_read(operations, seen)
        found = {key: to_version(read(key), seen[key]) for key in keys}
        for key, each in found.items():
            if each.content.former and not sessions.is_delaying_in(read, each.content.former):
                found[key] = each.without_delay()
        _check_holders(found, partial(sessions.get_in, read))
        draft, writes, size = Draft(store.keys, found, own_session), Writes(), 0
        last[:] = [(draft, lambda key: written_version(seen[key]))]
        # A key that is set and deleted gets a tombstone, or its result would name an unused index.
        for key, content in draft.run(operations).items():
            writes[key] = encoded(to_write(key, content))
            size = check_size(size, key, value_of(seen[key]), writes[key])
        reserved.close()  # the room for the results is taken before the commit
        reserved.enter_context(call.share.buffering(draft, draft.size))
        return writes

    def compute(seen: Seen) -> Plan:
        used: dict[str, None] = {}

        def read(key: str) -> Entry | None:
            used[key] = None
            return entry_of(key, seen.get(key))

        outcome: Writes | Exception
        try:
            outcome = draft_writes(seen, read)
        except Exception as error:  # noqa: BLE001 - the transaction raises it, if it counts
            outcome = error
        return Plan([*used], outcome)

    # Reading the named sessions at once saves a round trip.
    listed = keys + [
        session_key(each.session) for each in operations if is_session_id(each.session)
    ]
    await settling(
        store.kv, partial(transact, store.kv._whole, "", listed, compute, None, _MAX_KEYS)
    )
    draft, _ = last[0]
    if not draft.errors:
        for key, content in draft.written.items():
            store.keys.remember(key, content.session)
    return last[0]


def _check_read(operations: list[Operation], seen: Seen) -> None:
    """Raise ``HttpError`` if the values are too large. Each counts once for each operation."""
    sizes, total = {key: len(value_of(known) or b"") for key, known in seen.items()}, 0
    for each in operations:
        total += sizes[each.key]
        sizes[each.key] = max(sizes[each.key], len(each.value))
    if total > MAX_TRANSACTION_READ_BYTES:
        limit = f"{MAX_TRANSACTION_READ_BYTES} bytes of stored values; use several requests"
        raise too_large("the transaction", limit)


def _check_holders(found: dict[str, Version], lives: Callable[[str], Any]) -> None:
    """Raise ``_OrphansError`` if the holder of any key has ended."""
    holders = {key: each.content.session for key, each in found.items()}
    if orphans := [key for key, id_ in holders.items() if id_ and not lives(id_)]:
        raise _OrphansError(*orphans)
