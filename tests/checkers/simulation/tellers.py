"""The clients of a run with a bank: they make transactions and plain calls, and are killed."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv import KV, Delete
from paxoskv._base.rights import Rights
from paxoskv.client.features import atomic_reads, many
from paxoskv.intents import PAUSE_KEY, RECORD_SLOTS, intent_of, is_intent
from paxoskv.locks import to_queue
from paxoskv.transactions import _transaction
from paxoskv.values import to_entry
from tests.checkers.chaos.bank import ACCOUNTS, KEYS, STEPS, Teller, account_of, check_bank
from tests.checkers.chaos.http_teller import HttpKV, HttpTeller
from tests.checkers.chaos.keys import BANK, QUEUE, VAULT
from tests.checkers.chaos.stalls import stalls
from tests.checkers.linearizability.history import Event

from .aborts import PUT_BACK, written_at
from .clerks import COMPARED, transact_and_abort, work_as_clerk
from .clients import PATIENCE
from .cluster import Cluster
from .gateways import Gateways
from .holders import Holders
from .interludes import decide_late, read_with_interludes
from .network import Network
from .observer import Observer
from .processes import HERE, Processes

AUDITOR = "u1"

OFFER = "offer"
TTL = 30.0
"""The seconds for which the key ``OFFER`` lives. They dwarf the delays of the slowest network."""

AIM = 60
"""About how many calls each task makes while things fail, at most."""

RUSH = (
    {"transfer": 3, "cheque": 3, "stamp": 1, "update": 1, "overwrite": 1},
    {"get_many": 1, "get_prefix": 1},
)
"""With these steps, and no transaction that blocks its keys, many fit into one ``get_many``."""

LIMITED = BANK, VAULT, QUEUE, COMPARED
"""The prefixes of a limited certificate."""

SLOTS = 2, 4, RECORD_SLOTS
"""Among how many slots the tellers of a run choose for their records. With few, they collide."""

STALE_HOLDER = "a stale holder has committed"


@contextmanager
def _with_low_limits(rng: Random) -> Iterator[None]:
    """In some runs, let the few keys and versions of a bank be as many as those of a large one."""
    batch = rng.choice((5, many.MAX_COLUMN_KEYS, many.MAX_COLUMN_KEYS))
    with (
        replaced(_transaction, "RECORD_SLOTS", rng.choice(SLOTS)),
        replaced(many, "MIN_PAGE_KEYS", rng.choice((1, 3, len(KEYS) + 2))),
        replaced(many, "MAX_COLUMN_KEYS", batch),
        replaced(atomic_reads, "MAX_COLUMN_KEYS", batch),
        replaced(atomic_reads, "_MAX_GAP", rng.choice((3, atomic_reads._MAX_GAP))),
    ):
        yield


class Tellers(Holders):
    """The hosts of the tellers. Many have a limited certificate, and some take no write turns.

    With "claims" in the ``work``, each host also makes transactions on the job queue. With "rush",
    each has a writer and a reader with the steps ``RUSH``, and nothing is held up for long.
    """

    def __init__(
        self,
        rng: Random,
        cluster: Cluster,
        network: Network,
        processes: Processes,
        observer: Observer,
        work: Collection[str],
    ) -> None:
        super().__init__(rng, cluster, network, processes)
        self._observer = observer
        self._work = work
        self._pause = 0.0
        self._round_trip = 2 * network.fair.latency + network.fair.jitter + network.farthest

    async def run(self, nursery: trio.Nursery, until: float) -> None:
        """Kill and replace processes until a time, some in mid-commit, and then kill all."""
        self._pause = 2 * until / AIM
        if "gateways" in self._work:  # otherwise, hardly any cas over HTTP would win
            self._pause *= 8

        def on_stall() -> None:
            if HERE.get() in self.hosts[1:] and self._rng.random() < 0.3:
                self._kill(HERE.get())

        with (
            stalls(self._rng, self._round_trip, on_stall, long="rush" not in self._work),
            _with_low_limits(self._rng),
        ):
            await super().run(nursery, until)

    async def use(
        self, gateways: Gateways, nursery: trio.Nursery, faults: Callable[[], Awaitable[None]]
    ) -> None:
        """Let a further teller use gateways, during some faults and for its last calls."""
        await trio.sleep(self._round_trip)  # only clients that open after `run` has begun stall
        gateways.timeout += 20 * self._round_trip  # a transaction takes many, and waits for rivals
        gateways.lives = 3.0, 10.0, 100.0  # a dead gateway's intents block their keys for seconds
        kv, clock = HttpKV(gateways.send, 4 + gateways.timeout), self._observer.order.__next__
        rng = Random(self._rng.random())
        teller = HttpTeller(kv, "http", clock, self._write, rng, self._round_trip)
        with gateways.running(nursery):
            async with teller.working(self._pause / 32, 10 * PATIENCE):
                await gateways.suffer(nursery, faults)

    async def _live(self, host: str) -> None:
        async def work(teller: Teller) -> None:
            while True:
                await teller.step()
                # A call may fail at once. Without any pause, the clock could then stand still.
                await trio.sleep(rng.choice((0.01, 2.0)) * rng.random() * self._pause)

        HERE.set(host)
        rng = Random(self._rng.random())
        if rng.random() < 0.5:
            self._network.rights[host] = Rights(LIMITED, LIMITED)
        options = {"courtesy": rng.random() < 0.7}
        while True:  # a client ends if all members that it knows are replaced
            timeout = rng.choice((0.5, 5.0, 5.0, math.inf))
            async with (
                self._cluster.client(self._cluster.addresses, timeout, rng, **options) as kv,
                trio.open_nursery() as nursery,
            ):
                for steps in RUSH if "rush" in self._work else [STEPS] * rng.choice((1, 2)):
                    nursery.start_soon(work, self._teller(kv, rng, steps))
                if "claims" in self._work:
                    nursery.start_soon(
                        work_as_clerk, kv, f"{host}.{next(self._observer.order)}", rng
                    )

    def _teller(self, kv: KV, rng: Random, steps: Mapping[str, int] = STEPS) -> Teller:
        order = self._observer.order
        name = f"{HERE.get()}.{next(order)}"
        return Teller(kv, name, order.__next__, self._write, rng, self._round_trip, steps=steps)

    def _write(self, event: Event) -> None:
        self.events.append(event)
        self._network.trace.note(HERE.get(), "bank", event)

    async def finish(self) -> None:
        """Make a teller's last calls. Then wait until the members have ended all intents."""
        HERE.set(AUDITOR)
        async with self._cluster.client(self._cluster.addresses, PATIENCE, self._rng) as kv:
            await self._teller(kv, self._rng).say_goodbye()
        await self._outwait_intents()

    async def _outwait_intents(self) -> None:
        while self._open_intents():  # noqa: ASYNC110 - nothing announces it
            await trio.sleep(1)

    async def abort_a_deletion(self) -> None:
        """Let a transaction lose, shortly before its key expires. That must not be put off."""
        async with self._cluster.client(self._cluster.addresses, PATIENCE, self._rng) as kv:
            await kv.put(COMPARED, 0)
            await kv.put(OFFER, 0, ttl=TTL)
            began = trio.current_time()
            await trio.sleep(0.85 * TTL)
            await transact_and_abort(kv, {OFFER: Delete()})
            await trio.sleep_until(began + 1.7 * TTL)
            if entry := await kv.get(OFFER):
                self._observer.violated(f"an abort has prolonged the ttl of {entry}")

    async def purge_amid_reads(self) -> None:
        """Let transactions and purges happen between the pages of a reader, and decide late."""
        connect = partial(self._cluster.client, self._cluster.addresses, 3 * PATIENCE, self._rng)
        async with connect() as reader, connect() as writer:
            await read_with_interludes(reader, writer, self._rng, self._observer.violated)
            for _ in range(2):
                await decide_late(writer, reader, self._rng, self._observer.violated)
        await self._outwait_intents()

    def _latest(self) -> dict[str, tuple[int, bytes | None]]:
        chosen = sorted(self._observer.chosen.items())
        return {key: (ver, each.proposal.value) for (key, ver), each in chosen}

    def _open_intents(self) -> list[str]:
        """Return the keys that hold an intent, except for the pause: backups go on."""
        latest = self._latest().items()
        return [key for key, (_, value) in latest if key != PAUSE_KEY and is_intent(value)]

    def check(self, observer: Observer) -> list[str]:
        """Return what is wrong, once all that the tellers left behind must have expired."""
        if left := self._open_intents():
            return [f"the members do not end the intents of {left}"]
        latest = self._latest().items()
        last = {key: to_entry(key, *each) for key, each in latest if key in KEYS and each[1]}
        return [*check_bank(self.events, last), *self._check_fences(), *self._check_histories()]

    def _check_fences(self) -> Iterator[str]:
        """Yield the commits whose holder had lost the vault before all their intents were chosen.

        This is stricter than the check of the events, which needs a call that has seen the loss.
        """
        chosen = self._observer.chosen
        fenced = (each for each in self.events if each["event"] == "fenced")
        tokens = {each["call"]: each["token"] for each in fenced if each["lock"] == VAULT}
        runs = {each["run"]: each for each in self.events if each["event"] == "ran"}
        vault = [each for (key, _), each in sorted(chosen.items()) if key == VAULT]
        for (key, ver), staged in chosen.items():
            intent, outcome = intent_of(staged.proposal.value), chosen.get((key, ver + 1))
            if (
                not (key in ACCOUNTS and intent and outcome)
                or outcome.proposal.value != intent.after
            ):
                continue
            run = runs[account_of(to_entry(key, ver, intent.after)).run]
            if (token := tokens.get(run["call"])) is None:
                continue
            earlier = [each for each in vault if each.order < staged.order]
            holder, *_ = to_queue(chosen[VAULT, token].proposal.value)
            if (to_queue(earlier[-1].proposal.value) or [])[:1] != [holder]:
                yield f"{STALE_HOLDER} {run} with the token {token}, after {earlier[-1]}"

    def _check_histories(self) -> Iterator[str]:
        """Yield the histories that have a write twice, or a tombstone that nobody has written."""
        for each in (each for each in self.events if each["event"] == "history"):
            for shown, ver in pairwise([-1, *each["vers"]]):
                if written_at(self._observer, each["key"], ver, self._cluster.keep) <= shown:
                    yield f"a history {PUT_BACK}: {each}"
