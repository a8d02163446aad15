"""Tokens: who may read and write which prefixes.

The cluster stores each token under the SHA-256 of its secret. So all gateways see the same tokens,
and neither the cluster nor a backup reveals a secret. A secret is random and long, so it needs no
salt and no slow hash. Only clients of the cluster can make tokens.

A session's id cannot prove who owns the session, because every reader of a locked key sees the id.
So a session belongs to the *name* of the token that created it. Several secrets may have one name,
so a secret can be replaced without losing a lock.
"""

from __future__ import annotations

from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, NamedTuple
from uuid import uuid4

from paxoskv import leases
from paxoskv._base.gateway_keys import TOKENS, is_reserved
from paxoskv.entry import Entry
from paxoskv.kv import KV

from ._shared_read import SharedRead
from ._shares import ConcurrencyLimit
from .limits import MAX_SLOTS, TOKEN_CACHE_TIME

_ID_DIGITS: Final = 12


class Token(NamedTuple):
    """The rights of one secret.

    Attributes:
        name: tokens of the same name share their sessions and their limits.
        read: the prefixes of the keys that it may read.
        write: the prefixes of the keys that it may read and write.
        key: the key under which the cluster stores the token.
        created: when the token was added.
    """

    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    key: str = ""
    created: datetime = datetime.min.replace(tzinfo=UTC)

    @property
    def id(self) -> str:
        """The first digits of the secret's SHA-256, which tell the tokens of one name apart."""
        return self.key.removeprefix(TOKENS)[:_ID_DIGITS]

    def may_read(self, key: str) -> bool:
        """Return whether the token may read a key."""
        return key.startswith(self.read + self.write) and not is_reserved(key)

    def may_write(self, key: str) -> bool:
        """Return whether the token may write a key, and so all unreserved keys with that prefix."""
        return key.startswith(self.write) and not is_reserved(key)

    def readable(self, prefix: str) -> tuple[str, ...]:
        """Return the parts of a prefix that the token may read, in order and without overlap.

        For a token with rights to ``app/a/``, ``app/a/x/`` and ``db/``, the only readable part of
        ``app/`` is ``app/a/``.
        """
        if prefix.startswith(self.read + self.write):
            return () if is_reserved(prefix) else (prefix,)
        parts: tuple[str, ...] = ()
        for granted in sorted(self.read + self.write):
            if granted.startswith(prefix) and not granted.startswith(parts):
                parts += (granted,)
        return parts


ANONYMOUS: Final = Token("", (), ("",))
"""The rights of every client of a gateway that requires no tokens. No stored name is empty."""

NO_RIGHTS: Final = Token("", (), ())
"""The rights of a client that has sent no token to a gateway that requires one."""


async def add_token(kv: KV, name: str, read: tuple[str, ...], write: tuple[str, ...]) -> str:
    """Store a new token, and return its secret: a UUID, because some clients require that form."""
    secret, now = str(uuid4()), datetime.now(UTC)
    await kv.put(_key_of(secret), {"name": name, "read": [*read], "write": [*write], "at": now})
    return secret


async def list_tokens(kv: KV) -> list[Token]:
    """Return all tokens, sorted by name, and then from the oldest to the newest."""
    tokens = [token async for entry in kv.scan(TOKENS) if (token := _to_token(entry))]
    return sorted(tokens, key=lambda each: (each.name, each.created))


class TokenCache:
    """Looks up secrets, and remembers for ``TOKEN_CACHE_TIME`` those that are valid."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        # By key: the token, until when it is trusted, and the read that its requests share.
        self._valid: dict[str, tuple[Token, float, SharedRead[Token | None]]] = {}
        # All lookups of unknown secrets share one concurrency limit: they belong to no client.
        self._strangers = ConcurrencyLimit(MAX_SLOTS)

    async def find(self, secret: str) -> Token | None:
        """Return the token that has this secret, or None if there is none."""
        key = _key_of(secret)
        if key not in self._valid:
            async with self._strangers:
                if key not in self._valid:
                    return await self._read(key, SharedRead())
        token, until, shared = self._valid[key]
        return token if leases.now() < until else await shared.run(lambda: self._read(key, shared))

    async def _read(self, key: str, shared: SharedRead[Token | None]) -> Token | None:
        # The time starts before the read, so that a slow read cannot prolong a revoked token.
        until = leases.now() + TOKEN_CACHE_TIME
        token = _to_token(await self._kv.get(key))
        if token is None:
            self._valid.pop(key, None)
        else:
            self._valid[key] = token, until, shared
        return token


def _key_of(secret: str) -> str:
    return f"{TOKENS}{sha256(secret.encode()).hexdigest()}"


def _to_token(entry: Entry | None) -> Token | None:
    if entry is None:
        return None
    match entry.val:
        case {"name": str(name), "read": [*read], "write": [*write], "at": datetime() as at}:
            if name and all(isinstance(each, str) for each in read + write):
                return Token(name, (*read,), (*write,), entry.key, at)
    return None
