"""The other clients that keep an equal value, as two processes do during a graceful restart.

Suppose that A and B keep the same value. Each accepts the other's write as its own, and renews the
value. If A deleted the value at the end of its block, B would lose its lease. So A must know that
it has a *peer*. A learns that when it overwrites B's value, and remembers B for one ttl, also from
one block to the next. A living B writes again long before that.

B must also learn that A has left, so that the last block does delete the value. A says so by
writing B's latest value once more, byte for byte. B finds its own lease id in a proposal of A, and
forgets A. A client with several peers cannot tell them all, and writes nothing: whoever overwrites
its value then remembers that client, and so still deletes nothing. In doubt, a value is therefore
left to expire.
"""

from __future__ import annotations

from typing import NamedTuple

from paxoskv import leases
from paxoskv.client.client import NOTHING, TOMBSTONE, Computed
from paxoskv.paxos.messages import NO_TOP


class _Seen(NamedTuple):
    value: bytes
    until: float  # on the clock of `leases.now`


class Peers:
    """The peers of one agent, and of those that succeed it.

    Args:
        ttl: the ttl of the value, in seconds.

    Attributes:
        ver: the version with which the agent's last write has ended. A guess may be older, and then
            says nothing about the peers.
    """

    def __init__(self, ttl: float) -> None:
        self.ver = NO_TOP
        self._ttl = ttl
        self._seen: dict[bytes, _Seen] = {}  # by client id

    @property
    def seconds_left(self) -> float:
        """How long it takes until all peers are forgotten."""
        now = leases.now()
        return max([now, *[seen.until for seen in self._seen.values()]]) - now

    def add(self, client: bytes, value: bytes) -> None:
        """Record the equal value that a client has written."""
        self._drop_expired()
        if client not in self._seen or self._seen[client].value != value:
            self._seen[client] = _Seen(value, leases.now() + self._ttl)

    def discard(self, client: bytes) -> None:
        """Forget a client that has left."""
        self._seen.pop(client, None)

    def clear(self) -> None:
        """Forget all peers, because the value is gone."""
        self._seen.clear()

    def last_write(self) -> Computed:
        """Return what the agent writes over the equal value when its last block has ended."""
        self._drop_expired()
        match [*self._seen.values()]:
            case []:
                return TOMBSTONE
            case [only]:
                return only.value
            case _:
                return NOTHING

    def _drop_expired(self) -> None:
        now = leases.now()
        self._seen = {client: seen for client, seen in self._seen.items() if now < seen.until}
