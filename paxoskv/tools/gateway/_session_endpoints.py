"""``/v1/session/``. A client sees, renews and destroys only the sessions of its token's name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import trio

from paxoskv.net.http import HttpError, Response

from ._formats import NODE, ApiCall, as_json, to_fields, to_seconds
from ._queries import Snapshot, digest_index
from ._refusals import bad_request, denied, failed, unsupported
from ._sessions import Session, Sessions
from ._shares import Share
from .limits import MAX_LOCK_DELAY, MAX_NAME_CHARACTERS, MAX_SESSION_TTL, MIN_SESSION_TTL
from .tokens import Token

_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

_TTLS_PER_LIFE: Final = 2
"""A session lives for twice its TTL, as in Consul. Patroni counts on that, and halves its TTL."""

_NO_DELAY: Final = 0.001  # seconds; Go's client omits a lock-delay of 0, so its users send this
_LIST_INTERVAL: Final = 1.0  # seconds between polls; a watch would wake for every renewal


def is_session_id(text: str) -> bool:
    """Return whether a text is a UUID in lower case."""
    return bool(_UUID.fullmatch(text))


async def own_session(sessions: Sessions, token: Token, id_: str) -> Session | None:
    """Return a session that belongs to the token's name, or None if the session has ended.

    Raises:
        HttpError: the id is malformed, or the session belongs to a token of another name.
    """
    if not is_session_id(id_):
        raise failed("invalid session: its id is not a UUID")
    return check_owner(await sessions.get(id_), token)


def check_owner(session: Session | None, token: Token) -> Session | None:
    """Return a session, or raise ``HttpError`` if it belongs to a token of another name."""
    if session is not None and session.owner != token.name:
        raise denied("the session belongs to a token of another name")
    return session


async def create(sessions: Sessions, call: ApiCall) -> Response:
    """Answer ``create``."""
    if not call.token.write:
        raise denied("a token that may write no key cannot have sessions")
    given = call.json()
    settings = _to_settings(call.token.name, {} if given is None else to_fields(given))
    async with call.slot():
        return as_json({"ID": await sessions.create(settings)})


async def renew(sessions: Sessions, call: ApiCall, id_: str) -> Response:
    """Answer ``renew``."""
    async with call.slot():
        session = await own_session(sessions, call.token, id_)
        if session is None or not await sessions.renew(session):
            raise HttpError(HTTPStatus.NOT_FOUND, f"Session id '{id_}' not found")
    return as_json([_show(session)])


async def destroy(sessions: Sessions, call: ApiCall, id_: str) -> Response:
    """Answer ``destroy``."""
    async with call.slot():
        await own_session(sessions, call.token, id_)
        await sessions.destroy(id_)
    return as_json(True)


@dataclass(frozen=True)
class InfoView:
    """One session, if it lives and belongs to ``owner``."""

    sessions: Sessions
    owner: str
    id: str

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        """See :class:`.View`."""
        async with share.slot:
            session = await self.sessions.get(self.id)
        own = [session] if session and session.owner == self.owner else []
        response = as_json([*map(_show, own)])
        watches = [partial(self.sessions.wait_for_end, each.id) for each in own]
        return Snapshot(response, response, digest_index(response.body), watches)


@dataclass(frozen=True)
class ListView:
    """The living sessions of an owner."""

    sessions: Sessions
    owner: str

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        """See :class:`.View`."""
        async with share.slot:
            response = as_json([*map(_show, await self.sessions.owned_by(self.owner))])
        poll = partial(trio.sleep, _LIST_INTERVAL)
        return Snapshot(response, response, digest_index(response.body), [poll])


def _to_settings(owner: str, given: Mapping[str, Any]) -> Session:
    name = given.get("name", "")
    if not isinstance(name, str):
        raise bad_request("Request decode failed: Name is not a string")
    for field in ("checks", "nodechecks", "servicechecks"):
        if given.get(field) not in (None, [], ["serfHealth"]):  # Consul's default check
            raise unsupported("paxoskv has no health checks; give the session a TTL instead")
    behavior = given.get("behavior") or "release"
    if behavior not in ("release", "delete"):
        raise failed("Invalid Behavior setting: expected release or delete")
    shown_ttl = given.get("ttl", "")
    ttl = 0.0 if shown_ttl == "" else to_seconds(shown_ttl, "Session TTL")
    if ttl and not MIN_SESSION_TTL <= ttl <= MAX_SESSION_TTL:
        between = f"{MIN_SESSION_TTL:g}s and {MAX_SESSION_TTL:g}s"
        raise failed(f"Invalid Session TTL: it must be between {between}")
    delay = given.get("lockdelay", "15s")
    if type(delay) in {int, float}:  # for Consul, small numbers are seconds, others nanoseconds
        delay = f"{delay}{'s' if delay < 1000 else 'ns'}"
    delay = min(to_seconds(delay, "LockDelay"), MAX_LOCK_DELAY)
    return Session(
        owner=owner,
        name=name[:MAX_NAME_CHARACTERS].encode(errors="replace").decode(),
        ephemeral=behavior == "delete",
        ttl=shown_ttl,
        lock_delay=round(delay * 1e9),
        life=_TTLS_PER_LIFE * ttl,
        delay=delay if round(delay, 6) > _NO_DELAY else 0.0,
    )


def _show(session: Session) -> dict[str, Any]:
    return {
        "ID": session.id,
        "Name": session.name,
        "Node": NODE,
        "LockDelay": session.lock_delay,
        "Behavior": "delete" if session.ephemeral else "release",
        "TTL": session.ttl,
        "NodeChecks": [],
        "ServiceChecks": None,
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }
