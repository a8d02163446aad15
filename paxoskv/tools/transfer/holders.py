"""Recognizes locks, and other keys that belong to running clients.

Commands that work on many keys must treat these differently from data. For example, an export
leaves locks out, and an import never overwrites one.
"""

from __future__ import annotations

from paxoskv._base import gateway_keys
from paxoskv.entry import Entry
from paxoskv.leases import lease_of, leased
from paxoskv.locks import is_queue, owner_of, to_waiters
from paxoskv.member.backup.contents import KeyKind
from paxoskv.values import encode_value


def lock_owner(entry: Entry) -> str | None:
    """Return the owner of a lock or of a semaphore's permit; None: the entry is something else."""
    return owner_of(entry.val[0]) if entry.ttl is not None and is_queue(entry.val) else None


def holder_of(entry: Entry) -> str | None:
    """Describe who holds a key, as a lock or through the gateway; None: nobody does.

    A session that has ended still counts as the holder, until a gateway frees the key.
    """
    if (owner := lock_owner(entry)) is not None:
        # A semaphore's waiting list looks like a lock, but its first waiter holds nothing.
        return None if to_waiters(leased(encode_value(entry.val), entry.ttl)) else repr(owner)
    content = gateway_keys.to_content(entry.val)
    session = content and content.at(entry.key).session
    return f"the gateway's session {session!r}" if session else None


def kind_of(key: str, value: bytes) -> KeyKind:
    """Return what a key with an encoded value is for."""
    if gateway_keys.is_reserved(key):
        return KeyKind.INTERNAL
    if lease_of(value) or gateway_keys.is_held(key, value):
        return KeyKind.TRANSIENT
    return KeyKind.DATA
