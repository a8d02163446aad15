"""Clients that watch with ``every=True``, and must be told of each change that was chosen."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from itertools import count
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv import KV, Compacted, Entry, Unavailable
from paxoskv.intents import is_intent
from paxoskv.member.acceptor import _feed, _recent
from paxoskv.paxos import keyspace
from paxoskv.paxos.messages import Fetched, Instance
from paxoskv.paxos.purging import PURGED
from paxoskv.values import to_entry
from tests.checkers.chaos.purges import JOBS
from tests.checkers.linearizability.changes import Change, Told, check_changes

from .aborts import written_at
from .checks import in_order
from .cluster import Cluster
from .network import Network
from .observer import Observer, is_hidden
from .processes import HERE
from .watchers import Watcher

NO_CHANGE = "delivers what is no change"
NOT_ANNOUNCED = "does not continue with the entry of its error"

CONSUMERS, UNBROKEN = "consumers", "consumers without Compacted"
DELIVERED, RECALLED, RESUMED = "changes delivered", "changes recalled", "watches resumed"
MISSED, FORGOTTEN = "Compacted for a key", "Compacted for a prefix"
"""What a run counts. A change is recalled if a member has sent it after it had dropped it."""

HABITS = (math.inf, 0.0), (math.inf, 0.2), (1.0, 0.02)
"""For how many seconds a client lives on average, and after what share of its steps it pauses."""

_recalled: set[Instance] = set()


@contextmanager
def with_short_memories(rng: Random) -> Iterator[None]:
    """In some runs, let the members forget recent versions soon. Note which ones they recall."""
    recall = _recent.Recent.recall

    def noted(recent: _recent.Recent, name: str, key: keyspace.Key, known: int) -> Fetched:
        reply = recall(recent, name, key, known)
        _recalled.update(
            Instance(name, each.ver) for each in reply.items if each and each.ver < key.floor
        )
        return reply

    def sometimes(owner: object, name: str, low: float):
        return replaced(owner, name, low if rng.random() < 0.2 else getattr(owner, name))

    _recalled.clear()
    with (
        sometimes(_recent, "RECALL_TIME", 0.3),
        sometimes(_recent, "_GENERATION_BYTES", 4000),
        sometimes(_recent, "_MAX_PURGED", 2),
        sometimes(_feed, "MAX_FEED_KEYS", 4),
        replaced(_recent, "MAX_PAGE_KEYS", keyspace.MAX_PAGE_KEYS),  # as the seams have set it
        replaced(_recent.Recent, "recall", noted),
    ):
        yield


async def write_brief_keys(cluster: Cluster, rng: Random, until: float) -> None:
    """Create keys, and delete each at once. No later version reveals that a watch has lost one."""
    HERE.set("e0")
    with trio.move_on_at(until):
        async with cluster.client(cluster.addresses, 1.0, rng) as kv:
            for number in count():
                await trio.sleep(0.4 * rng.random())
                with suppress(Unavailable):
                    await kv.put(f"{JOBS}brief{number}", number)
                    await kv.delete(f"{JOBS}brief{number}")


def draw_consumers(
    keys: Sequence[str],
    rng: Random,
    world: tuple[Cluster, Network, Observer],
    counts: Counter[str],
) -> list[Consumer]:
    """Return a consumer of a key, and one of a prefix, for each of the ``HABITS``."""
    prefixes = ["", keys[-1][:2], JOBS]
    watched = [
        (rng.choice(names), names is prefixes, habit)
        for names in (keys, prefixes)
        for habit in HABITS
    ]
    return [Consumer(f"e{n}", *each, rng, world, counts) for n, each in enumerate(watched, 1)]


class Consumer(Watcher):
    """A host whose clients follow a key or a prefix. Each resumes where the last was killed."""

    def __init__(
        self,
        host: str,
        name: str,
        is_prefix: bool,
        habit: tuple[float, float],
        rng: Random,
        world: tuple[Cluster, Network, Observer],
        counts: Counter[str],
    ) -> None:
        super().__init__(host, name, rng, *world)
        self._name, self._is_prefix, self._counts = name, is_prefix, counts
        self._life, self._pauses = habit
        self._has_start = is_prefix and rng.random() < 0.7  # whether it begins with `after={}`
        self._loaded = -1 if self._has_start else math.inf  # when it had the current entries
        self._current: dict[str, int] = {}  # the versions of those entries
        self._queued: set[str] = set()  # the keys of those that this client has read
        self._told: list[Told] = []
        self._announced: Entry | None = None  # by the last step's error
        self._entries: list[tuple[Entry, bool]] = []  # each with whether it must be a change

    async def _use(self, kv: KV) -> None:
        if self._told and not self._calm:  # whole keys come and go while it is down
            await trio.sleep(self._rng.choice((0.0, 1.5)) * self._rng.random())
        await super()._use(kv)

    def _watch(self, kv: KV) -> AsyncIterator[Entry]:
        self._announced, self._queued = None, set()
        if not self._has_start and (self._loaded == math.inf or not self._seen):
            self._loaded, self._seen, self._told, self._current = math.inf, {}, [], {}
        self._counts[RESUMED] += bool(self._seen)
        after = {key: entry.ver for key, entry in self._seen.items()}
        if self._is_prefix:
            start = None if self._loaded == math.inf else after
            return kv.watch_prefix(self._name, after=start, every=True)
        return kv.watch(self._name, after.get(self._name), every=True)

    async def _follow(self, watch: AsyncIterator[Entry]) -> None:
        rng = self._rng
        while True:
            try:
                with trio.move_on_after(rng.choice((0.01, 1.0, 1000.0))):
                    self._see(await anext(watch))
            except Compacted as error:
                self._miss(error.latest)
            except Unavailable as error:
                self._network.trace.note(self._host, "cannot watch", error)
            # No public sign tells a current entry from a change.
            is_loaded = watch._loaded is None if self._is_prefix else watch._has_begun
            if is_loaded and self._loaded == math.inf:
                self._loaded = next(self._observer.order)
                self._queued = {key for key, _, _ in watch._ready}
            if not self._calm and rng.random() < self._pauses:
                await trio.sleep(2 * rng.random())

    def _miss(self, latest: Entry) -> None:
        self._network.trace.note(self._host, "has missed up to", latest)
        is_of_prefix = self._is_prefix and latest.key == self._name
        self._counts[FORGOTTEN if is_of_prefix else MISSED] += 1
        self._told.append(Told(next(self._observer.order), latest.key, latest.ver, is_error=True))
        self._announced = None if is_of_prefix else latest

    def _see(self, entry: Entry) -> None:
        self._network.trace.note(self._host, "sees", entry)
        if self._announced not in (None, entry):
            self.violations.append(f"{self._host} {NOT_ANNOUNCED}: {self._announced}, {entry}")
        is_loading = self._loaded == math.inf or entry.key in self._queued
        may_be_current = is_loading and entry.key not in self._seen
        if may_be_current:
            self._current[entry.key] = entry.ver
        is_excused = may_be_current or self._announced or self._follows_error(entry)
        self._entries.append((entry, not is_excused))
        self._told.append(Told(next(self._observer.order), entry.key, entry.ver))
        self._seen[entry.key], self._announced = entry, None
        self._counts[DELIVERED] += 1
        self._counts[RECALLED] += Instance(entry.key, entry.ver) in _recalled

    def _follows_error(self, entry: Entry) -> bool:
        """Return whether an entry is a known key's tombstone, of a purge before an error."""
        chosen = self._observer.chosen[Instance(entry.key, entry.ver)]
        if not (self._is_prefix and chosen.proposal == PURGED and entry.key in self._seen):
            return False
        began = self._purge_began(entry.ver)
        return any(each.is_error and each.time > began for each in self._told)

    def _purge_began(self, ver: int) -> int:
        """Return when the first step at a range version was decided. One error covers all steps."""
        observed = [
            each.order
            for (_, at), each in self._observer.chosen.items()
            if at == ver and each.proposal == PURGED
        ]
        # The observer hears of a purge only with a key. A page shows its range version earlier.
        errors = [each for each in self._told if each.is_error and each.key == self._name]
        return min(observed + [each.time - 1 for each in errors if each.ver == ver])

    def _is_watched(self, key: str) -> bool:
        matches = key.startswith(self._name) if self._is_prefix else key == self._name
        return matches and not is_hidden(key)

    def _is_change(self, key: str, ver: int) -> bool:
        proposal = self._observer.chosen[Instance(key, ver)].proposal
        if proposal == PURGED or is_intent(proposal.value):
            return False
        return written_at(self._observer, key, ver) == ver

    def _changes(self) -> dict[str, list[Change]]:
        """Return what it must deliver. A version that was chosen below a later one is optional."""
        rising, changes = in_order(self._observer), defaultdict(list)
        purged: dict[str, int] = {}  # when the purge with the next higher tombstone began
        began = cache(self._purge_began)
        replaced_early: set[str] = set()  # keys whose lower versions are from before the watch
        for (key, ver), chosen in sorted(self._observer.chosen.items(), reverse=True):
            if not self._is_watched(key) or key in replaced_early:
                continue
            if ver < self._current.get(key, -1):
                continue
            if chosen.proposal == PURGED and self._is_prefix:
                purged[key] = began(ver)
            is_due = self._is_change(key, ver) and ver in rising[key]
            is_early = chosen.order < self._loaded and key not in self._current
            if is_early and (is_due or chosen.proposal == PURGED):
                replaced_early.add(key)
                is_due = is_due and chosen.proposal.value is not None
            if is_due:
                changes[key].append(Change(ver, max(purged.get(key, math.inf), chosen.order)))
        return {key: found[::-1] for key, found in changes.items()}

    def _check_entries(self) -> Iterator[str]:
        for entry, must_be_change in self._entries:
            chosen = self._observer.chosen[Instance(entry.key, entry.ver)].proposal
            if is_intent(chosen.value) or not self._is_watched(entry.key):
                yield f"{NO_CHANGE}: {entry}"
            elif to_entry(entry.key, entry.ver, chosen.value) != entry:
                yield f"sees {entry}, but chosen is {chosen}"
            elif must_be_change and not self._is_change(entry.key, entry.ver):
                yield f"{NO_CHANGE}: {entry}"

    def check(self, *, is_complete: bool = True) -> list[str]:
        """Return what is wrong; if ``is_complete``, also that a change is still undelivered."""
        self._counts[CONSUMERS] += 1
        self._counts[UNBROKEN] += not any(each.is_error for each in self._told)
        found = [*self._check_entries()]
        found += check_changes(self._told, self._changes(), is_complete=is_complete)
        return self.violations + [f"{self._host} on {self._name!r} {each}" for each in found]
