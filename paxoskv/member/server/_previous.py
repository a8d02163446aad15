"""Keeps transactions safe from the clients of the previous release, which know no intents.

Such a client cannot decode an intent, so a read raises an error. But it would list a key that has
only an intent, delete a record that is still needed, and back up half a transaction. So the member
closes the connection instead, with the reason. The client sends its frame again, and succeeds once
the intent is gone, which usually takes milliseconds. Only its backup never succeeds.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from paxoskv.errors import ProtocolError
from paxoskv.intents import MARK
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.requests import KIND, PHASES, SCAN
from paxoskv.wire.frames import open_requests

_REASON: Final = "this client has met a transaction, which 0.15.0 does not know; upgrade paxoskv"


def check_frame(host: Host, payload: bytes) -> bool:
    """Check a frame of requests. Return whether its answer must pass :func:`check_page`.

    Raises:
        ProtocolError: it writes directly above an open intent, or lists all keys for a backup.
    """
    requests: list[Any] = []
    with suppress(ProtocolError):  # which the answer reports
        _, _, requests, _ = open_requests(payload)
    has_scan = False
    for request in requests:
        match request:
            case [int(kind), str(key), int(ver), *_] if kind in PHASES:
                if host.has_open_intent(key, ver - 1):
                    raise ProtocolError(_REASON)
            case [_, str(prefix), _, *options] if request[KIND] == SCAN:
                if not prefix and options[:1] != [True]:  # even the deleted keys
                    raise ProtocolError(_REASON)
                has_scan = True
    return has_scan


def check_page(data: bytes) -> None:
    """Raise ``ProtocolError`` if a part of the answer to a scan has an intent."""
    if MARK in data:
        raise ProtocolError(_REASON)
