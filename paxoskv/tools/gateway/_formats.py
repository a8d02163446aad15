"""How Consul writes parameters and responses, and what the endpoints know of a request."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from paxoskv._base.gateway_keys import MAX_FLAGS
from paxoskv.net.http import Request, Response

from ._refusals import bad_request
from ._shares import Share
from .limits import DEFAULT_WAIT, MAX_WAIT
from .tokens import Token

NODE: Final = "paxoskv"
"""The name of the only node that clients see."""

JSON: Final = "application/json"

_MICRO: Final = dict.fromkeys(["us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"], 1e-6)
_UNITS: Final = {"ns": 1e-9, **_MICRO, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_UNITS)})")
_MAX_DURATION_CHARACTERS: Final = 64
_NUMBER: Final = re.compile(r"[0-9]{1,20}")

_UNSUPPORTED_FIELDS: Final = "namespace", "partition"  # ignoring one would write to another key

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)


class ApiCall(NamedTuple):
    """A request that was admitted.

    Attributes:
        request: its head.
        token: the client's rights.
        share: counts what the client has in progress, against its limits.
        body: its body; empty unless it is a PUT.
        check_token: raises ``HttpError`` if the token has been revoked since the head arrived.
    """

    request: Request
    token: Token
    share: Share
    body: bytes
    check_token: Callable[[], Awaitable[object]]

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Run an ``async with`` block as one of the client's operations in the cluster.

        This waits if the client has too many in progress. The token may have been revoked since
        the head arrived (the body may take 30 s, and the wait 10 s), so it is checked again.
        """
        async with self.share.slot:
            await self.check_token()
            yield

    def number(self, name: str) -> int | None:
        """Return a parameter that is a number; None: it is absent."""
        text = self.request.query.get(name)
        return None if text is None else to_number(text, name)

    def json(self) -> Any:
        """Return the decoded body; None: it is empty."""
        try:
            return json.loads(self.body or b"null")
        except (ValueError, RecursionError):
            raise bad_request("Request decode failed: the body is not JSON") from None


def to_number(given: object, name: str) -> int:
    """Parse an unsigned integer of 64 bits."""
    text = str(given) if isinstance(given, str | int) else ""
    if not _NUMBER.fullmatch(text) or int(text) > MAX_FLAGS:
        raise bad_request(f"Invalid {name}: expected an integer from 0 to {MAX_FLAGS}")
    return int(text)


def to_seconds(given: object, name: str) -> float:
    """Parse a duration as Go writes it, such as ``1m30s``. It must not be negative."""
    text = given.removeprefix("+") if isinstance(given, str) else ""
    if text == "0":
        return 0.0
    if not 0 < len(text) <= _MAX_DURATION_CHARACTERS or _PART.sub("", text):
        raise bad_request(f"Invalid {name}: expected a duration with a unit, such as 10s")
    return sum(float(number) * _UNITS[unit] for number, unit in _PART.findall(text))


def to_wait(given: str) -> float:
    """Parse the parameter ``wait``. As in Consul, anything up to 0 means the default."""
    seconds = to_seconds(given.removeprefix("-") if given else "0", "wait time")
    return min(seconds, MAX_WAIT) if seconds and not given.startswith("-") else DEFAULT_WAIT


def to_fields(given: object, known: Collection[str] | None = None) -> Mapping[str, Any]:
    """Return the fields of a JSON object by their names in lower case, since Go reads any case.

    Args:
        given: the decoded JSON.
        known: the only names to accept; None: any, as where Consul ignores unknown fields.
    """
    if not isinstance(given, dict):
        raise bad_request("Request decode failed: expected a JSON object")
    for name in given:
        if known is not None and name.lower() not in (*known, *_UNSUPPORTED_FIELDS):
            expected = ", ".join(known)
            raise bad_request(f'Request decode failed: unknown field "{name}"; expected {expected}')
    fields = {name.lower(): each for name, each in given.items() if each is not None}
    for name in _UNSUPPORTED_FIELDS:
        if fields.get(name):
            raise bad_request(f"paxoskv does not support the field {name}")
    return fields


def encode(content: object) -> bytes:
    """Return compact JSON."""
    return _ENCODER.encode(content).encode()


def as_json(content: object, status: HTTPStatus = HTTPStatus.OK) -> Response:
    """Return a response with a JSON body."""
    return Response(status, encode(content), JSON)


def with_index(response: Response, index: int) -> Response:
    """Return the response to a query, with the index that the client may wait on."""
    status, body, content_type, headers = response
    added = (  # Go's client rejects a response that lacks any of these, also a 404
        ("X-Consul-Index", str(index)),
        ("X-Consul-KnownLeader", "true"),
        ("X-Consul-LastContact", "0"),
    )
    return Response(status, body, content_type, (*headers, *added))
