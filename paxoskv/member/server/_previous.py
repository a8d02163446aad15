"""Keeps transactions safe from the clients of the previous release, which know no intents.

Such a client cannot decode an intent. It would drop that key from a mirror, list a key that has
only an intent, delete a record that is still needed, and back up half a transaction. So its frame
waits until the intent is gone, which usually takes milliseconds. If that does not help, the member
closes the connection with the reason, and the client sends the frame again. Only what passes over
all keys, such as a backup, never succeeds.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import trio

from paxoskv.errors import ProtocolError
from paxoskv.intents import MARK
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.requests import FIND, KIND, PHASES, SCAN
from paxoskv.wire.frames import open_requests
from paxoskv.wire.messages import TRACE

_REASON: Final = "this client has met a transaction, which 0.15.0 does not know; upgrade paxoskv"

_PATIENCE: Final = 0.25  # seconds; the client's other calls wait too
_POLL_INTERVAL: Final = 0.002  # seconds


def requests_in(payload: bytes) -> list[Any]:
    """Return the unchecked requests of a frame."""
    with suppress(ProtocolError):  # which the answer reports
        return open_requests(payload)[2]
    return []


def meets_intent(host: Host, requests: list[Any]) -> bool:
    """Return whether a request reads a key with an open intent, or writes directly above one."""
    for request in requests:
        match request:
            case [int(kind), str(key), int(ver), *_] if kind in PHASES or kind == FIND:
                if host.has_open_intent(key, host.top(key) if kind == FIND else ver - 1):
                    return True
    return False


async def outwait_intents(host: Host, requests: list[Any]) -> None:
    """Wait briefly until the requests meet no intent."""
    with trio.move_on_after(_PATIENCE):
        while meets_intent(host, requests):  # noqa: ASYNC110 - any of many keys may change
            await trio.sleep(_POLL_INTERVAL)


def check_requests(host: Host, requests: list[Any]) -> bool:
    """Return whether the answer to some requests must pass :func:`check_page`.

    Raises:
        ProtocolError: one of them meets an intent, or belongs to a backup.
    """
    kinds = [each[KIND] for each in requests if isinstance(each, list | tuple) and each]
    if TRACE in kinds or meets_intent(host, requests):
        raise ProtocolError(_REASON)
    for request in requests:
        match request:
            case [kind, "", _, *options] if kind == SCAN and options[:1] != [True]:
                raise ProtocolError(_REASON)  # it lists all keys, even the deleted ones
    return SCAN in kinds


def check_page(data: bytes) -> None:
    """Raise ``ProtocolError`` if a part of the answer to a scan has an intent."""
    if MARK in data:
        raise ProtocolError(_REASON)
