"""The encoding of change log entries, which is the same on disk and on the wire.

An entry is a key in UTF-8 and a version in decimal, each followed by the byte 0xFF, which UTF-8
never uses. Blocks of entries can be concatenated, so an acceptor serves them without decoding them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_KEY_BYTES, MAX_VERSION
from paxoskv.paxos.messages import PURGES

_END: Final = b"\xff"


def encode_entries(entries: Iterable[tuple[str, int]]) -> bytes:
    """Return a block with these keys, each with its top."""
    return b"".join([b"%b\xff%d\xff" % (key.encode(), top) for key, top in entries])


def decode_entries(block: bytes) -> dict[str, int]:
    """Return the keys in a block, each with the top of its last entry.

    Raises:
        ProtocolError: the block is malformed.
    """
    *fields, rest = block.split(_END)
    keys = fields[::2]
    try:
        entries = dict(zip(map(bytes.decode, keys), map(int, fields[1::2]), strict=True))
    except ValueError:
        raise ProtocolError("an entry of a change log is a key and a version") from None
    tops = entries.values() or [0]
    is_too_long = max(map(len, {*keys} - {PURGES.encode()}), default=0) > MAX_KEY_BYTES
    if rest or is_too_long or min(tops) < 0 or max(tops) > MAX_VERSION:
        raise ProtocolError("an entry of a change log is incomplete or out of range")
    return entries
