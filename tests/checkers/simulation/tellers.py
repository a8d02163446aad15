"""The clients of a run with a bank: they make transactions and plain calls, and are killed."""

from __future__ import annotations

import math
from random import Random

import trio

from paxoskv import KV, Delete
from paxoskv._base.rights import Rights
from paxoskv.intents import PAUSE, is_intent
from paxoskv.values import to_entry
from tests.checkers.chaos.bank import KEYS, Teller, check_bank, stalls
from tests.checkers.chaos.keys import BANK
from tests.checkers.linearizability.history import Event

from .clients import PATIENCE
from .cluster import Cluster
from .holders import Holders
from .network import Network
from .observer import Observer
from .processes import HERE, Processes

AUDITOR = "u1"

OFFER, COMPARED = "offer", "compared"
TTL = 30.0
"""The seconds for which the key ``OFFER`` lives. They dwarf the delays of the slowest network."""

AIM = 60
"""About how many calls each task makes while things fail, at most."""


class Tellers(Holders):
    """The hosts of the tellers. Many have a limited certificate, and some take no write turns."""

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        processes: Processes,
        observer: Observer,
    ) -> None:
        super().__init__(rng, cluster, network, processes)
        self._observer = observer
        self._pause = 0.0
        self._round_trip = 2 * network.fair.latency + network.fair.jitter + network.farthest

    async def run(self, nursery: trio.Nursery, until: float) -> None:
        """Kill and replace processes until a time, some in mid-commit, and then kill all."""
        self._pause = 2 * until / AIM

        def on_stall() -> None:
            if HERE.get() in self.hosts[1:] and self._rng.random() < 0.3:
                self._kill(HERE.get())

        with stalls(self._rng, self._round_trip, on_stall):
            await super().run(nursery, until)

    async def _live(self, host: str) -> None:
        async def work(teller: Teller) -> None:
            while True:
                await teller.step()
                # A call may fail at once. Without any pause, the clock could then stand still.
                await trio.sleep(rng.choice((0.01, 2.0)) * rng.random() * self._pause)

        HERE.set(host)
        rng = Random(self._rng.random())
        if rng.random() < 0.5:
            self._network.rights[host] = Rights((BANK,), (BANK,))
        options = {"courtesy": rng.random() < 0.7}
        while True:  # a client ends if all members that it knows are replaced
            timeout = rng.choice((0.5, 5.0, 5.0, math.inf))
            async with (
                self._cluster.client(self._cluster.addresses, timeout, rng, **options) as kv,
                trio.open_nursery() as nursery,
            ):
                for _ in range(rng.choice((1, 2))):
                    nursery.start_soon(work, self._teller(kv, rng))

    def _teller(self, kv: KV, rng: Random) -> Teller:
        order = self._observer.order
        name = f"{HERE.get()}.{next(order)}"
        return Teller(kv, name, order.__next__, self._write, rng, self._round_trip)

    def _write(self, event: Event) -> None:
        self.events.append(event)
        self._network.trace.note(HERE.get(), "bank", event)

    async def finish(self) -> None:
        """Make a transfer and an audit. Then wait until the members have ended all intents."""
        HERE.set(AUDITOR)
        async with self._cluster.client(self._cluster.addresses, PATIENCE, self._rng) as kv:
            await self._teller(kv, self._rng).say_goodbye()
        while self._open_intents():  # noqa: ASYNC110 - nothing announces it
            await trio.sleep(1)

    async def abort_a_deletion(self) -> None:
        """Let a transaction lose, shortly before its key expires. That must not be put off."""

        def delete_once(_: object) -> dict[str, Delete]:
            if not has_run.is_set():
                has_run.set()
                nursery.start_soon(kv.put, COMPARED, 1)
                return {OFFER: Delete()}
            return {}

        has_run = trio.Event()
        async with self._cluster.client(self._cluster.addresses, PATIENCE, self._rng) as kv:
            await kv.put(COMPARED, 0)
            await kv.put(OFFER, 0, ttl=TTL)
            began = trio.current_time()
            await trio.sleep(0.85 * TTL)
            async with trio.open_nursery() as nursery:
                await kv.transact([OFFER, COMPARED], delete_once)
            await trio.sleep_until(began + 1.7 * TTL)
            if entry := await kv.get(OFFER):
                self._observer.violated(f"an abort has prolonged the ttl of {entry}")

    def _latest(self) -> dict[str, tuple[int, bytes | None]]:
        chosen = sorted(self._observer.chosen.items())
        return {key: (ver, each.proposal.value) for (key, ver), each in chosen}

    def _open_intents(self) -> list[str]:
        """Return the keys that hold an intent, except for the pause: backups go on."""
        latest = self._latest().items()
        return [key for key, (_, value) in latest if key != PAUSE and is_intent(value)]

    def check(self, observer: Observer) -> list[str]:
        """Return what is wrong, once all that the tellers left behind must have expired."""
        if left := self._open_intents():
            return [f"the members do not end the intents of {left}"]
        latest = self._latest().items()
        last = {key: to_entry(key, *each) for key, each in latest if key in KEYS and each[1]}
        return [*check_bank(self.events, last)]
