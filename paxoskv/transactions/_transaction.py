"""One call of ``transact``: reads the keys, queues for those that it writes, and makes attempts."""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from paxoskv._base.naming import about, name_call, rename_key
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client, Deadline, Patience
from paxoskv.client.features.pacing import paced_entry
from paxoskv.client.namespace import full_key, in_namespace
from paxoskv.entry import Entry
from paxoskv.errors import Denied, PaxosKVError, ProtocolError, TooLarge, Unavailable
from paxoskv.intents import MAX_INTENT_TTL, PAUSE, RECORD, is_intent
from paxoskv.leases import lease_of
from paxoskv.limits import MAX_KEY_BYTES, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, MAX_VERSION
from paxoskv.paxos.messages import MEMBERS, Instance, Read
from paxoskv.paxos.operation import Known, next_version, value_of

from ._attempt import Attempt, Versions
from ._plan import Compute, Seen, Writes

NAME: Final = "transact"

MIN_INTENT_TTL: Final = 0.5
"""For how many seconds a dead client holds its keys, unless it is distant, or its values large."""

_TTL_ROUND_TRIPS: Final = 6  # only steps 3 and 4 must fit into the ttl
_TURN_ROUND_TRIPS: Final = 16  # an attempt takes at most about so many, even with a member down
_LIKELY_RECORDS: Final = 3  # step 1 reads those of so many keys, to save the chosen one a round
_GREETING_WAIT: Final = 1.0  # seconds for a slow member to show its release
_MAX_DOUBLINGS: Final = 5  # of the backoff


async def transact(
    client: Client, namespace: str, keys: list[str], compute: Compute
) -> dict[str, Entry]:
    """Do :meth:`.KV.transact` for valid keys. Those and the result's lack the namespace."""
    call = _Transaction(client, namespace, keys, compute, await client.begin())
    try:
        after = await call.run()
    except PaxosKVError as error:
        # The function may raise the error of another call, which is left as it is.
        if error is call.raised:
            raise
        name_call(error, NAME)
        maybe = error.maybe if isinstance(error, Unavailable) else None
        if maybe is None:
            call.rename_keys(error)
            raise
        with in_namespace(namespace, maybe.key.removeprefix(namespace)):
            raise
    entries = {}
    for key in call.keys:
        ver, value = after[namespace + key]
        if value is not None:
            entries[key] = await paced_entry(key, (ver, b"", 0, value))
    return entries


@dataclass(slots=True)
class _Transaction:
    """The state of one call. Only ``listed`` and ``keys`` lack the namespace.

    Attributes:
        listed: the keys that the caller has given.
        keys: those, and the others that the last run of the function has used.
        raised: what the function has raised in its last run, if anything.
        queued: the keys for which the call takes turns: those that it writes, or keeps losing.
        lost: how many attempts have failed.
        took: how many seconds steps 2 to 5 have taken in the last one.
    """

    client: Client
    namespace: str
    listed: list[str]
    compute: Compute
    deadline: Deadline
    keys: list[str] = field(default_factory=list)
    raised: Exception | None = None
    queued: set[str] = field(default_factory=set)
    lost: int = 0
    took: float = 0.0

    async def run(self) -> Versions:
        """Make attempts until one succeeds, and return what the keys then hold."""
        client = self.client
        self._use([])
        while True:
            with ExitStack() as turns:
                await self._take_turns(turns, self.queued)
                keys = [self.namespace + key for key in self.keys]
                found = await self._read_first(keys)
                seen = {key: found[key] for key in keys}
                outcome = await self._plan(seen)
                if not await self._read_further(seen):
                    continue
                if isinstance(outcome, Exception):
                    # Otherwise the function may have seen half of another transaction.
                    if await self._is_unchanged(seen, {}, self.deadline):
                        self.raised = outcome
                        raise outcome
                elif not await self._may_begin(turns, outcome, found):
                    continue
                elif (after := await self._attempt(seen, outcome, found)) is not None:
                    return after
            self.lost += 1
            trips = client.rng.uniform(0, 2 ** min(self.lost, _MAX_DOUBLINGS))
            pause = client.latency.backoff(trips, self.deadline.timeout, writes=True)
            await trio.sleep_until(min(trio.current_time() + pause, self.deadline.at))
            if trio.current_time() >= self.deadline.at:
                raise client.rounds.timeouts.too_late(
                    NAME, self.deadline, "other writers of its keys"
                )

    # --- step 1 --------------------------------------------------------------------------

    def _use(self, used: list[str]) -> None:
        """Replace the keys that the function has found by itself, or raise ``TooLarge``."""
        keys = [*dict.fromkeys(self.listed + used)]
        if len(keys) > MAX_TRANSACTION_KEYS:
            raise TooLarge(
                f"a transaction of {len(keys)} keys is over the limit of {MAX_TRANSACTION_KEYS}"
            )
        self.queued &= {full_key(self.namespace, key) for key in keys}
        self.keys = keys

    async def _read_first(self, keys: list[str]) -> Seen:
        """Read the keys, the pause and the likeliest records, in one round."""
        cluster = self.client.cluster
        records = [key + RECORD for key in sorted(keys) if self._may_have_record(key)]
        found = await self._read([*keys, *records[:_LIKELY_RECORDS], PAUSE], self.deadline)
        self._demand_release()
        for key in keys:
            cluster.demand(NAME, key, write=False)
        return found

    async def _read_further(self, seen: Seen) -> bool:
        """Add the keys that the function has found by itself. Return whether none has a value.

        The function has assumed that, so it need not run again. It could otherwise never write a
        key with a random name.
        """
        further = [full for key in self.keys if (full := self.namespace + key) not in seen]
        found = await self._read_first(further) if further else {}
        seen |= {key: found[key] for key in further}
        return all(value_of(seen[key]) is None for key in further)

    def _may_have_record(self, key: str) -> bool:
        rights = self.client.cluster.rights
        has_room = len((key + RECORD).encode()) <= MAX_KEY_BYTES
        return has_room and (rights is None or rights.may_write(key))

    async def _read(self, keys: Iterable[str], deadline: Deadline, *, waits: bool = True) -> Seen:
        """Read the latest versions of some keys in one round. A reserved key is never awaited."""
        client, keys = self.client, [*dict.fromkeys(keys)]

        async def read(key: str) -> Known | None:
            # This client's previous transaction may still be deleting its record. A read would see
            # that record, and then need another round trip.
            if key.endswith(RECORD) and (over := client.finishing.get(key)) is not None:
                with trio.move_on_at(deadline.at):
                    await over.wait()
                if (known := client.newest_known(key)) and value_of(known) is None:
                    return known
            may_wait = waits and not key.endswith(RECORD)
            return await client.look_up(
                NAME, key, deadline, writes=key in self.queued, waits=may_wait
            )

        try:
            return dict(zip(keys, await map_concurrently(read, keys), strict=True))
        except (Denied, ProtocolError):
            self._demand_release()  # such a member denies a limited client the pause
            raise

    def _demand_release(self) -> None:
        """Raise ``ProtocolError`` if a member is known to run the previous release."""
        links = self.client.cluster.links.values()
        if old := ", ".join(str(link.reached) for link in links if link.is_previous_release):
            text = f"all members must be upgraded first, and these run 0.15.0: {old}"
            raise ProtocolError(about(NAME, f"{text} (see docs/upgrade.md)"))

    async def _plan(self, seen: Seen) -> Writes | Exception:
        """Run the function, note the keys that it has used, and return its writes or its error."""
        namespace = self.namespace
        plan = self.compute({key: seen[namespace + key] for key in self.keys})
        used, outcome = await plan if isinstance(plan, Coroutine) else plan
        try:
            self._use(used)
        except TooLarge as error:
            return error
        if isinstance(outcome, PaxosKVError):
            self.rename_keys(outcome)
        if isinstance(outcome, Exception):
            return outcome
        return {namespace + key: value for key, value in outcome.items()}

    def rename_keys(self, error: PaxosKVError) -> None:
        """Let an error name the call's keys without the namespace."""
        for key in sorted(self.keys, key=len):  # in this order, no key is renamed twice
            rename_key(error, self.namespace + key, key)

    # --- waiting for others ----------------------------------------------------------------

    async def _take_turns(self, turns: ExitStack, keys: Collection[str]) -> None:
        """Queue behind the other writers of each key. This is only for speed and fairness.

        All calls take their keys in the same order, so that no two wait for each other.
        """
        busy = {key for key in keys if self.client.may_queue(key)}
        work = (_TURN_ROUND_TRIPS + len(busy)) * self.client.latency.write_round_trip
        # The turn of one key may expire during the wait for the next. A call that has lost in this
        # way could lose again after each long wait, so it goes to the head of the queues.
        patience = Patience(is_urgent=self.lost > 0, work=work)
        for key in sorted(keys):
            with suppress(Denied):  # it may still compare the key
                self.client.demand_write(NAME, key)
                if key in busy:  # the wait for earlier keys must not make the client forget that
                    self.client.ensure_contended(key)
                await self.client.hold_turn(turns, NAME, key, self.deadline, patience)

    async def _may_begin(self, turns: ExitStack, writes: Writes, found: Seen) -> bool:
        """Prepare an attempt. Return False after any wait, because that outdates step 1."""
        client, further = self.client, writes.keys() - self.queued
        self.queued |= further
        if any(client.is_locked(key) or client.may_queue(key) for key in further):
            return False  # it must queue in the order of the keys
        await self._take_turns(turns, further)
        if len(writes) > 1 and (pause := found[PAUSE]) and is_intent(value_of(pause)):
            turns.close()
            await client.past_intents(NAME, PAUSE, pause, self.deadline)
            return False
        return True

    # --- one attempt -----------------------------------------------------------------------

    async def _attempt(self, seen: Seen, new: Writes, found: Seen) -> Versions | None:
        """Do steps 2 to 5. Return None if the transaction has not taken effect, and never will."""
        client = self.client
        after = {key: (next_version(known) - 1, value_of(known)) for key, known in seen.items()}
        if not new:
            return after if await self._is_unchanged(seen, new, self.deadline) else None
        size = await self._admit(seen, new)
        if found[PAUSE] is None:
            await self._announce()
        record = await self._unused_record(new, found) if len(new) > 1 else {}
        if not self._is_current(seen, {key: client.newest_known(key) or seen[key] for key in seen}):
            return None  # it would only abort
        # A slow client must get through in the end, so the ttl allows for its earlier attempts.
        ttl = MIN_INTENT_TTL * (1 + size / MAX_TRANSACTION_BYTES)
        ttl = max(ttl, _TTL_ROUND_TRIPS * client.latency.write_round_trip, 2 * self.took)
        ttl, began = min(ttl, MAX_INTENT_TTL), trio.current_time()
        attempt = Attempt(client, seen, new, record, ttl, partial(self._is_unchanged, seen, new))
        written = await attempt.outcome(self.deadline)
        self.took = trio.current_time() - began
        return None if written is None else after | written

    async def _admit(self, seen: Seen, new: Writes) -> int:
        """Raise whatever could prevent a later step. Return the bytes of all old and new values."""
        size = sum(
            len(value or b"") + len(value_of(seen[key]) or b"") for key, value in new.items()
        )
        if size > MAX_TRANSACTION_BYTES:
            raise TooLarge(
                f"the old and new values that a transaction writes have {size} bytes together, "
                f"which is over the limit of {MAX_TRANSACTION_BYTES}"
            )
        for key in new:
            await self.client.admit(NAME, key)
            if next_version(seen[key]) >= MAX_VERSION:
                raise TooLarge(f"too few versions of {key.removeprefix(self.namespace)!r} are left")
        if any(new.values()):
            await self.client.demand_space(NAME)
        return size

    async def _announce(self) -> None:
        """Before the cluster's first transaction, give the pause its tombstone.

        That transaction ends the way back to the previous release. A quorum may have answered
        before the last member has greeted, so all get the chance to show their release.
        """
        cluster, probe = self.client.cluster, Read(Instance(MEMBERS, MAX_VERSION))
        timeout = max(min(_GREETING_WAIT, (self.deadline.at - trio.current_time()) / 2), 0)
        silent = [link for link in cluster.links.values() if link.may_connect and not link.greeting]
        await map_concurrently(
            lambda link: cluster.ask(
                link,
                [probe],
                cluster.epoch.number,
                timeout=timeout,
                should_give_up=lambda: not link.may_connect,
            ),
            silent,
        )
        self._demand_release()
        try:
            await self.client.decide_at_once(
                PAUSE, (0, cluster.me, self.client.serial(), None), self.deadline
            )
        except Unavailable as error:  # this is not the write that the caller could settle
            raise Unavailable(error.args[0]) from None

    async def _unused_record(self, new: Writes, found: Seen) -> dict[str, int]:
        """Return the key for the record, with the version after a tombstone, or its first one."""
        record = next((key + RECORD for key in sorted(new) if self._may_have_record(key)), None)
        if record is None:
            most = MAX_KEY_BYTES - len(RECORD)
            raise TooLarge(
                f"one of the keys that a transaction writes may have at most {most} bytes"
            )
        latest = (found if record in found else await self._read([record], self.deadline))[record]
        latest = latest and await self.client.past_intents(NAME, record, latest, self.deadline)
        if value_of(latest) is not None:
            raise TypeError(f"the transaction needs the key {record!r}, which holds other data")
        return {record: next_version(latest)}

    async def _is_unchanged(self, seen: Seen, staged: Writes, deadline: Deadline) -> bool:
        """Do step 3. If it waited for intents, two transactions could wait for each other."""
        now = await self._read([*seen, PAUSE] if len(staged) > 1 else seen, deadline, waits=False)
        is_paused = len(staged) > 1 and is_intent(value_of(now[PAUSE]))
        return self._is_current(seen, now, staged) and not is_paused

    def _is_current(self, seen: Seen, now: Seen, staged: Collection[str] = ()) -> bool:
        """Return whether no key has a later version than expected, and queue for those that do."""
        changed = [
            key
            for key, known in seen.items()
            if next_version(now[key]) > next_version(known) + (key in staged)
        ]
        for key in changed:
            self.client.mark_contended(key)
            # A lease changes with each renewal, which is no reason to queue for it.
            if self.lost and not lease_of(value_of(seen[key])):
                self.queued.add(key)
        return not changed
