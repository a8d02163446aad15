"""Clients that only watch, and what they must see: each newest version, in ascending order."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from random import Random

import trio

from paxoskv import KV, Entry, Unavailable
from paxoskv.client.watches.watching import WATCH_POLL_INTERVAL
from paxoskv.intents import is_intent
from paxoskv.limits import SILENCE_TIMEOUT
from paxoskv.paxos.messages import Instance
from paxoskv.values import to_entry

from .aborts import PUT_BACK, written_at
from .cluster import Cluster
from .network import Network
from .observer import Observer, is_hidden
from .processes import HERE

SETTLED = WATCH_POLL_INTERVAL + SILENCE_TIMEOUT + 3.0
"""How many seconds after the last fault and the last call all watchers must have seen the newest
versions. Nobody writes or reads meanwhile. An acceptor that was started anew may go through all
keys before it knows of a version whose writer was lost, and a watcher notices a connection that
was dropped silently only after its next poll."""


class Watcher:
    """A host on which clients watch, one after the other. Each may be killed.

    Args:
        host: its name.
        key: the key; None: all keys, by a prefix.
        rng: draws how it behaves.
        cluster: the acceptors.
        network: the network that connects it.
        observer: knows what is chosen.

    Attributes:
        violations: for people, what it must not have seen.
    """

    def __init__(
        self,
        host: str,
        key: str | None,
        rng: Random,
        cluster: Cluster,
        network: Network,
        observer: Observer,
    ) -> None:
        self.violations: list[str] = []
        self._host = host
        self._key = key
        self._rng = rng
        self._cluster = cluster
        self._network = network
        self._observer = observer
        # A page may take five round trips, and must be possible within the timeout.
        self._timeout = rng.choice((2.0 if network.distances else 0.5, 5.0, 60.0))
        self._timeout += 5 * network.farthest
        self._life = rng.choice((5.0, 1000.0))  # how long a client lives on average
        self._seen: dict[str, Entry] = {}  # the last entry of each key
        self._client = trio.CancelScope()  # its deadline is when the client is killed
        self._calm = False
        self._watching = trio.CancelScope()

    def calm(self) -> None:
        """Kill no more clients, and watch without pauses."""
        self._calm = True
        self._client.deadline = math.inf

    def stop(self) -> None:
        """Watch no more, but stay connected: to close would end the watches anyway."""
        self._watching.cancel()

    async def run(self) -> None:
        """Watch until cancelled."""
        HERE.set(self._host)
        while True:
            rng = Random(self._rng.random())
            life = math.inf if self._calm else self._rng.expovariate(1.0) * self._life
            with trio.move_on_after(life) as self._client:
                async with self._cluster.client(self._cluster.addresses, self._timeout, rng) as kv:
                    with trio.CancelScope() as self._watching:
                        await self._use(kv)
                    await trio.sleep_forever()
            self._network.trace.note(self._host, "is killed")
            self._network.kill(self._host)

    async def _use(self, kv: KV) -> None:
        await self._follow(self._watch(kv))

    def _watch(self, kv: KV) -> AsyncIterator[Entry]:
        if self._key is None:
            self._seen.clear()
            return kv.watch_prefix("")
        return kv.watch(self._key, self._seen[self._key].ver if self._seen else None)

    async def _follow(self, watch: AsyncIterator[Entry]) -> None:
        rng = self._rng
        while True:
            try:
                with trio.move_on_after(rng.choice((0.01, 1.0, 1000.0))):
                    self._see(await anext(watch))
            except Unavailable as error:
                self._network.trace.note(self._host, "cannot watch", error)
            if not self._calm and rng.random() < 0.1:
                await trio.sleep(rng.expovariate(1.0))

    def _see(self, entry: Entry) -> None:
        self._network.trace.note(self._host, "sees", entry)
        before = self._seen.get(entry.key)
        if before is not None and entry.ver <= before.ver:
            self.violations.append(f"{self._host} sees {entry} after {before}")
        else:
            self._check_is_written(entry, before)
        self._seen[entry.key] = entry
        chosen = self._observer.chosen[Instance(entry.key, entry.ver)].proposal
        if is_intent(chosen.value) or to_entry(entry.key, entry.ver, chosen.value) != entry:
            self.violations.append(f"{self._host} sees {entry}, but chosen is {chosen}")

    def _check_is_written(self, entry: Entry, before: Entry | None) -> None:
        """Check that somebody has written the key since the entry that was shown before."""
        written = written_at(self._observer, entry.key, entry.ver, self._cluster.keep)
        if written <= (before.ver if before else -1):
            self.violations.append(f"{self._host} {PUT_BACK}: {entry} after {before}")

    def check(self) -> list[str]:
        """Return what is wrong, also that a newest version was not seen."""
        for key, ver in dict(sorted(self._observer.chosen)).items():
            seen = self._seen.get(key)
            is_watched = not is_hidden(key) and self._key in {key, None}
            if not is_watched or (seen.ver if seen else -1) >= written_at(self._observer, key, ver):
                continue
            deleted = self._observer.chosen[Instance(key, ver)].proposal.value is None
            if deleted and self._key is None and (seen is None or seen.deleted):
                continue  # that is no news to who follows many keys, and has not seen the value
            self.violations.append(f"{self._host} does not see version {ver} of {key!r}")
        return self.violations
