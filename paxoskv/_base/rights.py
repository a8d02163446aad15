"""The rights of a limited certificate. Wherever rights are optional, None means all of them.

A certificate names its rights as URIs, such as ``paxoskv:write:billing/``, because every tool that
issues certificates can add those. :mod:`paxoskv.wire.access` says which right each request needs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from paxoskv.errors import Denied
from paxoskv.limits import KIB

from .naming import about

_SCHEME: Final = "paxoskv:"

MAX_RIGHTS_BYTES: Final = 8 * KIB
"""The most bytes in the URIs of one certificate. Its rights must fit into a greeting."""


class Rights(NamedTuple):
    """What the holder of a limited certificate may do.

    Attributes:
        read: the prefixes of the keys that it may only read.
        write: the prefixes of the keys that it may read and write.
    """

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    def __str__(self) -> str:
        parts = [f"{verb} {', '.join(map(_shown, some))}" for verb, some in self._by_verb() if some]
        return f"it may {' and '.join(parts)}" if parts else "it names no rights"

    def may_read(self, key: str) -> bool:
        """Return whether a key may be read, or all keys with that prefix."""
        return key.startswith(self.write + self.read)

    def may_write(self, key: str) -> bool:
        """Return whether a key may be written. The empty key may not: it holds the members."""
        return key != "" and key.startswith(self.write)

    def denial(self, call: str, key: str, *, write: bool) -> Denied:
        """Return the error for a call that may not read a key or a prefix, or write a key."""
        verb = "write" if write else "read"
        return Denied(about(call, f"this certificate may not {verb} {_shown(key)}; {self}"))

    def uris(self) -> list[str]:
        """Return the URIs that give a certificate these rights."""
        return [f"{_SCHEME}{verb}:{quote(each)}" for verb, some in self._by_verb() for each in some]

    def _by_verb(self) -> list[tuple[str, tuple[str, ...]]]:
        return [("write", self.write), ("read", self.read)]


NO_RIGHTS: Final = Rights()


def _shown(prefix: str) -> str:
    return repr(prefix) if prefix else "'' (all keys)"


def is_right(uri: str) -> bool:
    """Return whether a URI in a certificate is meant to grant a right."""
    return uri.lower().startswith(_SCHEME)


def to_rights(uris: Iterable[str]) -> Rights:
    """Return the rights that the URIs of a certificate name. Other schemes are ignored.

    Raises:
        ValueError: a URI is malformed, or there are too many.
    """
    found: dict[str, dict[str, None]] = {"read": {}, "write": {}}
    ours = [each for each in uris if is_right(each)]
    if sum(map(len, ours)) > MAX_RIGHTS_BYTES:
        raise ValueError(f"the rights of a certificate have at most {MAX_RIGHTS_BYTES} bytes")
    for uri in ours:
        verb, colon, prefix = uri[len(_SCHEME) :].partition(":")
        if verb not in found or not colon:
            raise ValueError(f"{uri!r} is neither {_SCHEME}read:PREFIX nor {_SCHEME}write:PREFIX")
        found[verb][unquote(prefix, errors="strict")] = None
    return Rights((*found["read"],), (*found["write"],))
