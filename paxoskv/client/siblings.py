"""Dedicated connections for leases, so that a renewal never waits behind the client's other calls.

A connection delivers in order. If a client has asked for 30 MB over a link of 2 MB/s, its next
request is answered 15 s later, and by then its locks have expired. The client cannot avoid that by
pacing its requests, because it does not know how large the replies will be.

So leases are written by a *sibling*: a :class:`.Client` with its own connections, rounds, key locks
and write turns, which are all the places where a call can queue. To the acceptors, the sibling and
the original are one client. They share the id, and therefore also the counters of ballots and
frames (rule R5). Their requests may overtake each other, as requests may after any reconnect.

A sibling costs one more connection to each member. It is opened only when a lease will soon be
renewed, or its key is written while it is held. So a client that only waits for locks, or holds
them briefly, usually has none. A sibling stays until the client closes. Kept values may be large
themselves, so large ones have a second sibling.

New connections can fail while old ones work: the client's certificate may have expired, or the
process may have no descriptor left. Leases then use the original's connections.
"""

from __future__ import annotations

from typing import Final

import trio

from paxoskv.limits import KIB

from .client import Client

MAX_SMALL_VALUE_BYTES: Final = 2 * KIB
"""The largest kept value that shares its connections with locks. A thousand of them are 2 MiB."""


class Siblings:
    """Opens the siblings of one client, and chooses the client for each call of a lease.

    In all methods, ``size`` is the length of the kept value in bytes, or 0 for a lock.
    """

    def __init__(self, original: Client) -> None:
        self._original = original
        self._open: dict[bool, Client] = {}  # by whether it is for large values

    def open(self, size: int) -> Client:
        """Return the sibling for a lease. A new one begins to connect."""
        is_large = size > MAX_SMALL_VALUE_BYTES
        if is_large not in self._open:
            self._open[is_large] = self._original.open_sibling()
        return self._open[is_large]

    async def connect(self, size: int, slack: float) -> None:
        """Open the sibling for a lease, and wait until it has connected or seems unable to.

        A new connection may hang for longer than a lease lasts, for example if DNS is down. So
        after ``slack`` seconds, the longest that the renewal can be put off, the lease uses the
        original's connections. If those are busy with large transfers, the wait lasts up to the
        client's timeout.
        """
        cluster = self.open(size).cluster
        with trio.move_on_after(self._original.timeout):
            with trio.move_on_after(slack):
                await cluster.wait_while_connecting()
            if self._original.cluster.transfers(()):
                await cluster.wait_while_connecting()

    def choose(self, size: int) -> Client:
        """Return the client for the next call of a lease."""
        original = self._original
        chosen = self._open.get(size > MAX_SMALL_VALUE_BYTES, original)
        if original.cluster.is_connected and not chosen.cluster.is_connected:
            return original
        return chosen

    async def drain(self) -> None:
        """Send the commit notices of all siblings; see :meth:`.CommitNotices.drain`."""
        for sibling in [*self._open.values()]:
            await sibling.rounds.notices.drain()
