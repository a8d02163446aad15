"""What the observer knows of purges. It follows ``docs/protocol.md``, and not the code.

A decision chooses a tombstone for infinitely many keys. The observer accounts for those that any
message has named so far, and for each further key when it is first named.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from paxoskv.paxos.messages import PURGES, Find, Instance, Reply, Request
from paxoskv.paxos.purging import PURGED, Content, Freeze, Listing, ListRange, Purge
from paxoskv.values import decode_value
from tests.checkers.proof.record import ONE_VERSION, Record

from .machines import Machine

if TYPE_CHECKING:
    from .observer import Decided, Observer


class PurgeObserver:
    """Checks the steps of purges, and adds their tombstones to what is chosen.

    Args:
        observer: has the rest of the truth.
        record: the events for the spec.
        has_floor: notes that an acceptor has told of its floor for a key.

    Attributes:
        frozen: the Freeze that each member has granted for the undecided step.
    """

    def __init__(
        self, observer: Observer, record: Record, has_floor: Callable[[Machine, Instance], None]
    ) -> None:
        self.frozen: dict[Machine, Freeze] = {}
        self._observer = observer
        self._record = record
        self._has_floor = has_floor
        self._latest: dict[str, Decided | None] = {}  # of each key that was named
        self._purged: dict[str, int] = {}
        self._effects: dict[object, tuple[Purge, Callable[[str], None]]] = {}
        self._listings: dict[int, list[tuple[Machine, Listing]]] = defaultdict(list)  # by step
        self._applied: dict[Purge, set[bytes]] = defaultdict(set)  # by which acceptors
        self._step, self._last = -1, None

    def meet(self, key: str) -> None:
        """Take note of a key that a message names."""
        if key not in self._latest:
            self._latest[key] = None
            for purge, effect in self._effects.values():
                if _covers(purge, key):
                    effect(key)

    def _apply(self, who: object, purge: Purge, effect: Callable[[str], None]) -> None:
        if (who, purge) not in self._effects:
            self._effects[who, purge] = purge, effect
            for key in [each for each in self._latest if _covers(purge, each)]:
                effect(key)

    def on_chosen(self, decided: Decided) -> None:
        """Take note of a proposal that votes have chosen."""
        key, ver = decided.instance
        self.meet(key)
        if ver <= self._purged.get(key, -1):
            self._observer.violated("a version is chosen after it was purged", decided.instance)
        self._latest[key] = max(decided, self._latest[key] or decided)
        if key != PURGES:
            return
        self._step, self.frozen = ver, {}
        _, fields = decode_value(decided.proposal.value)
        purge = fields and Purge(*fields[:3], (*fields[3],))
        last, self._last = self._last, purge
        if purge == last:
            return
        lists = [each.all_members.keys() for each in self._observer.epochs.values()]
        if not purge:
            if not any(members <= self._applied[last] for members in lists):
                self._observer.violated(f"step {ver} drops {last}, though not all have applied it")
            return
        if {who.identity.acceptor for who, _ in self._listings[ver]} not in lists:
            self._observer.violated(f"step {ver} decides {fields}, though not all were frozen")
        self._apply(None, purge, partial(self._forget, decided, purge.ver))

    def _forget(self, decision: Decided, ver: int, key: str) -> None:
        instance, latest = Instance(key, ver), self._latest[key]
        if latest and (latest.instance, latest.proposal) == (instance, PURGED):
            return
        # A member may have listed its range for two coordinators, and learned more in between.
        for who, listing in dict(self._listings[decision.instance.ver]).items():
            state = dict(listing.records).get(key)
            if state and state.content is not Content.TOMBSTONE:
                self._observer.violated(f"a key is purged of which {who} has {state}", instance)
        if latest and (latest.proposal.value is not None or latest.instance >= instance):
            self._observer.violated(f"a key is purged after {latest}", instance)
        tombstone = decision._replace(instance=instance, proposal=PURGED)
        self._latest[key] = self._observer.chosen[instance] = tombstone
        self._purged[key] = ver
        self._record.purge(instance)

    def on_reply(self, who: Machine, request: Request, reply: Reply, was: Freeze | None) -> None:
        """Take note of a reply. ``was``: the member's Freeze when the request was first sent."""
        if was is not None and was.step > self._step:
            key = key_of(request) if isinstance(request, ONE_VERSION | Find) else ""
            if isinstance(request, ListRange) or was.start <= key < was.end:
                self._observer.violated(f"{who} answers {request} after {was}")
        if isinstance(request, Purge):
            self._applied[request].add(who.identity.acceptor)
            self._knows(who, request)
        elif isinstance(request, Freeze) and isinstance(reply, Listing):
            self._listings[request.step].append((who, reply))
            if request.step > self._step:
                self.frozen = self.frozen | {who: request}
                if request.step % 3 == 2:
                    self._observer.epochs.moves.unpark_all()  # a good moment for a fault
        elif isinstance(request, ListRange) and request.with_records:
            self._knows(who, Purge(request.start, reply.end, reply.ver, (*dict(reply.records),)))
            for key, state in reply.records:
                if state.floor:
                    self._has_floor(who, Instance(key, state.floor))

    def _knows(self, who: Machine, purge: Purge) -> None:
        def effect(key: str) -> None:
            instance = Instance(key, purge.ver)
            self._record.belief(instance, PURGED)
            chosen = self._observer.chosen.get(instance)
            if chosen is None or chosen.proposal != PURGED:
                self._observer.violated(f"{who} believes that a key is purged", instance)
            self._has_floor(who, instance)

        if purge.ver >= 0:
            self._apply(who, purge, effect)


def key_of(request: Request) -> str:
    """Return the key of a request, or "" if it has none."""
    return getattr(getattr(request, "instance", getattr(request, "start", request)), "key", "")


def _covers(purge: Purge, key: str) -> bool:
    return purge.start <= key < purge.end and key not in purge.kept
