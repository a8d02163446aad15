"""Paths with a doubled slash or a dot segment, such as ``/v1/kv//app/port``.

Consul redirects such a path to its cleaned form, here the key ``app/port``, and programs rely on
that without knowing. The gateway must not redirect: ``/app/port`` is a key of its own, and
``DELETE /v1/kv//?recurse`` would delete everything. But a plain 404 would let the program run on
its defaults, or save an empty backup.

So a request that **finds nothing, where the cleaned path has keys**, gets 400. Only keys that the
token may read count, so the 400 reveals nothing. A PUT with ``acquire`` or ``cas`` always gets 400:
see :func:`check_claim`. Every other request means what it says, so a plain PUT creates
``/app/port``. The key of a transaction is no path, and Consul does not clean it either.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from http import HTTPStatus

from ._queries import Snapshot, View
from ._refusals import bad_request
from ._shares import Share


def cleaned(key: str) -> str:
    """Return the key or prefix that Consul would redirect to: ``a/c`` for ``/a//b/../c``."""
    folders: list[str] = []
    for each in key.split("/"):
        if each == "..":
            if not folders:
                return key  # that path leaves /v1/kv/
            folders.pop()
        elif each not in {"", "."}:
            folders.append(each)
    return "/".join([*folders, ""] if key.endswith("/") else folders)


def check_claim(key: str, query: Mapping[str, str]) -> None:
    """Raise ``HttpError`` if a PUT with ``acquire`` or ``cas`` has a path that needs cleaning.

    Its success would tell the client that it has won against all others. That is false if it says
    ``app//lock``, and the others say ``app/lock``, even if they come only later.
    """
    if ("acquire" in query or "cas" in query) and cleaned(key) != key:
        raise bad_request(
            "with acquire or cas, a path must have no doubled slash or dot segment, because "
            f"paxoskv does not redirect as Consul does; use the key {cleaned(key)!r}"
        )


def check_endpoint(path: str) -> None:
    """Raise ``HttpError`` if a path that names no key needs cleaning, as ``//v1/kv/a`` does."""
    relative = path.removeprefix("/")
    if cleaned(relative) != relative:
        raise bad_request(
            "this path has a doubled slash or a dot segment, and paxoskv does not redirect as "
            "Consul does; if the gateway's URL ends with a slash, remove that slash"
        )


async def require_empty(intended: View, share: Share) -> Snapshot:
    """Read the view of a cleaned path, after the path itself has matched nothing.

    Raises:
        HttpError: the cleaned path has keys.
    """
    snapshot = await intended.read(share, None)
    if snapshot.response.status == HTTPStatus.OK and snapshot.response.body != b"[]":
        raise bad_request(
            "no key matches this path, but one does without its doubled slash or dot segment; "
            "correct the path, because paxoskv does not redirect as Consul does"
        )
    return snapshot


@dataclass(frozen=True)
class MisspelledView:
    """What a client has ``asked`` for, and what it has probably ``intended``.

    While both are empty, a blocking query watches both, and fails when an intended key appears.
    """

    asked: View
    intended: View

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        """See :class:`.View`."""
        snapshot = await self.asked.read(share, None)
        if snapshot.response.status != HTTPStatus.NOT_FOUND:
            return snapshot
        other = await require_empty(self.intended, share)
        state, watches = (snapshot.state, other.state), [*snapshot.watches, *other.watches]
        return replace(snapshot, state=state, watches=watches)
