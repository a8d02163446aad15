"""Which writes go on while the members are short of disk space.

Every write takes space, even a deletion or an overwrite, because old versions are kept. So writes
are told apart by their purpose. Deletions lead out of the shortage, and leases must survive it.
A lease on a key that is stored already takes bounded space, since old versions are dropped (R9).
"""

from __future__ import annotations

from typing import Final

from paxoskv._base.gateway_keys import is_reserved, marked_content
from paxoskv.leases import bare, lease_of
from paxoskv.limits import KIB
from paxoskv.paxos.messages import Proposal
from paxoskv.paxos.purging import PURGED

WAITING_LIST: Final = "#waiters-"
"""What follows the name of a semaphore in the key of its waiting list."""

MAX_HEARTBEAT_BYTES: Final = KIB
MAX_HEARTBEAT_TTL: Final = 300.0
"""Within these limits, overwriting a value that expires counts as a heartbeat. Beyond them, it is
more likely the entry of a cache, of which there may be millions."""


def row_bytes(key: str) -> int:
    """Return the size of a row with a key and no value. A :class:`.Room` counts in this unit."""
    return len(key.encode()) + 32


def adds_data(key: str, previous: Proposal | None, value: bytes | None, *, is_lease: bool) -> bool:
    """Return whether a write must wait until the members have space again.

    Args:
        previous: the latest version of the key, or None.
        value: the encoded value to write; None: a tombstone.
        is_lease: whether the write is that of a lock, a semaphore or a kept value.
    """
    if value is None or is_reserved(key):  # the gateway limits its sessions, and reuses their keys
        return False
    if previous is None or previous.id == PURGED.id:
        return not (is_lease and WAITING_LIST in key)  # held permits are handed off through it
    old = previous.value
    return not (is_lease or _is_heartbeat(old, value) or any(map(names_session, (old, value))))


def _is_heartbeat(old: bytes | None, new: bytes) -> bool:
    lease = lease_of(old) and lease_of(new)
    return lease is not None and lease.ttl <= MAX_HEARTBEAT_TTL and len(new) <= MAX_HEARTBEAT_BYTES


def names_session(value: bytes | None) -> bool:
    """Return whether a value is a lock of the gateway, held or in its lock-delay."""
    content = marked_content(bare(value or b""))
    return bool(content.session or content.former)
