"""Bugs in transactions, and in what members, readers and backups do about them (rule R14)."""

from __future__ import annotations

from dataclasses import replace

from paxoskv import KV, kv
from paxoskv.client import _steps
from paxoskv.client.client import Client
from paxoskv.client.features import atomic_reads, following, iterators
from paxoskv.intents import Intent, is_intent, is_record_key, outside_transaction
from paxoskv.locks.claims import claim, selection
from paxoskv.member.acceptor import watches
from paxoskv.member.acceptor._expiring import Expiring
from paxoskv.member.jobs import _intents
from paxoskv.paxos.operation import VALUE, VERSION
from paxoskv.paxos.purging import Ranges
from paxoskv.transactions._attempt import Attempt
from paxoskv.transactions._transaction import _Transaction
from tests.checkers.chaos import broken_bank, stalls
from tests.checkers.linearizability.transactions import HALF, LOST, NO_ORDER, TORN, UNWANTED
from tests.checkers.simulation import cluster, tellers
from tests.checkers.simulation.aborts import PUT_BACK
from tests.support.breaks import Break, replacement

from .claims import EARLY
from .table import Runs, add, bug


def _only(**steps: int):
    """Return a setup with which the tellers take only these steps."""
    return replacement(tellers, "STEPS", steps)


BANK = Runs("bank", 4.0, (), brief=False, seeds=60)
STALLS = BANK.but(setup=[replacement(stalls, "STALLED", 0.05)])
BACKUPS = STALLS.but(work="bank+backups", brief=True)
AUDITS = BANK.but(setup=[_only(transfer=2, audit=1)])
FENCES = BANK.but(setup=[_only(fenced=3, read=1)])
RUSH = BANK.but(
    work="bank+rush", seconds=2.0, seeds=150, setup=[replacement(stalls, "DELAYED", 0.3)]
)

SPLIT = f"^({HALF}|{LOST})"

for _name, _runs in zip(broken_bank.BUGS, (AUDITS, STALLS, BACKUPS, FENCES, RUSH), strict=True):
    _patch, _wrong = broken_bank.BUGS[_name]
    add(f"r14 {_name}", _patch, _runs, _wrong)


@bug(Attempt, "_decide", STALLS, SPLIT)
def r14_the_record_is_deleted_before_the_new_values(right):
    async def broken(self, proposals, deadline):
        if self._is_committed and self._decider not in proposals:
            tombstone = self._own(self._decision[VERSION] + 1, None)
            await right(self, {self._decider: tombstone}, deadline)
        return await right(self, proposals, deadline)

    return broken


@bug(_intents, "next_version", STALLS, f"{SPLIT}|^{UNWANTED}")
def r14_a_member_aborts_without_a_tombstone(right):
    return lambda latest: right(latest) if latest and latest[VALUE] else -1


@bug(KV, "_named", BANK.but(setup=[_only(transfer=1, compare_and_set=1)]), SPLIT)
def r14_an_error_shows_an_intents_version_at_once(right):
    async def broken(self, key, known):
        return *known[:VALUE], outside_transaction(known[VALUE])

    return broken


@bug(
    _steps,
    "past_intents",
    BANK.but(setup=[_only(transfer=2, read=1, compare_and_set=1)]),
    f"{SPLIT}|^{NO_ORDER}",
)
def r14_a_read_returns_an_intents_version_at_once(right):
    async def broken(shared, name, key, latest, deadline):
        if shared.shows_intents or name == "transact":
            return await right(shared, name, key, latest, deadline)
        return *latest[:VALUE], outside_transaction(latest[VALUE])

    return broken


_FEED_WITH_INTENTS = replacement(watches, "is_intent", lambda value: False)


@bug(following, "is_intent", BANK, "^w2 sees .* but chosen is", needs=_FEED_WITH_INTENTS)
def r14_a_watch_shows_an_intent(right):
    return lambda value: False


@bug(Attempt, "outcome", STALLS, f"^{UNWANTED}")
def r14_an_attempt_decides_without_its_caller(right):
    async def broken(self, deadline):
        try:
            return await right(self, deadline)
        finally:
            self._is_wanted = True

    return broken


@bug(Expiring, "_take_back", BANK.but(work="bank+ttls", seconds=0.5), "^an abort has prolonged")
def r14_an_abort_restarts_a_ttl(right):
    def broken(self, name):
        self._held.pop(name, None)
        return right(self, name)

    return broken


# --- Records in shared slots -----------------------------------------------------------

ONE_SLOT = BANK.but(
    setup=[*STALLS.setup, replacement(tellers, "SLOTS", [1]), _only(cheque=1, transfer=2)]
)


@bug(Intent, "is_partner", ONE_SLOT, f"{SPLIT}|^{UNWANTED}")
def r14_any_record_in_the_slot_counts(right):
    return lambda self, name, ver, value: (
        is_intent(value) if self.ver is None else right(self, name, ver, value)
    )


@bug(_Transaction, "_unused_record", ONE_SLOT, SPLIT)
def r14_a_slot_is_taken_above_an_open_record(right):
    async def broken(self, new, found):
        slots = {key: each for key, each in found.items() if each and is_record_key(key)}
        return await right(self, new, found | {key: (*slots[key][:VALUE], None) for key in slots})

    return broken


# --- Fences ----------------------------------------------------------------------------


@bug(_Transaction, "_is_unchanged", FENCES, f"^{tellers.STALE_HOLDER}")
def a_fence_is_not_read_again(right):
    async def broken(self, seen, staged, deadline):
        return await right(replace(self, fence=None), seen, staged, deadline)

    return broken


# --- Settling a transaction that has lost ----------------------------------------------

LATE = BANK.but(setup=[replacement(stalls, "LATE_DECISIONS", 0.5), _only(transfer=1)])


@bug(Client, "settle", LATE, f"^{LOST}")
def r14_settle_takes_an_abort_for_a_commit(right):
    async def broken(self, key, ver, proposal, **options):
        decision = await right(self, key, ver, proposal, **options)
        return proposal if options.get("by_user") and is_record_key(key) else decision

    return broken


@bug(Client, "settle", LATE, f"^{UNWANTED}")
def r14_settle_only_looks_at_the_record(right):
    async def broken(self, key, ver, proposal, **options):
        if options.get("by_user") and is_record_key(key):
            return await self.read(key, ver)
        return await right(self, key, ver, proposal, **options)

    return broken


# --- get_many --------------------------------------------------------------------------


@bug(atomic_reads, "_complete", RUSH, f"^{TORN}")
def r14_get_many_moves_no_key(right):
    async def broken(client, base, earlier, later):
        return True

    return broken


# With fewer versions, or any blind set, a reader often begins again instead of moving its keys.
_MOVES = [
    replacement(cluster, "KEEP", [[8]]),
    replacement(tellers, "RUSH", ({"transfer": 1}, {"get_many": 1, "get_prefix": 1})),
    replacement(stalls, "STAGGERED", 0.5),
]
MOVES = RUSH.but(setup=[*RUSH.setup, *_MOVES])


@bug(atomic_reads, "_complete", MOVES, f"^{TORN}")
def r14_get_many_ignores_the_transactions_that_a_key_moves_past(right):
    async def broken(client, base, earlier, later):
        name = atomic_reads._transaction_of
        shown = {None, *(name(each) for versions in earlier.values() for each in versions or ())}
        later = {
            key: versions and [each for each in versions if name(each) in shown]
            for key, versions in later.items()
        }
        return await right(client, base, earlier, later)

    return broken


# Two passes must fit between two intents of one attempt.
QUICK_PASSES = RUSH.but(
    setup=[replacement(stalls, "DELAYED", 0.5), replacement(stalls, "STAGGERED", 0.0)]
)


@bug(atomic_reads, "_versions", QUICK_PASSES, f"^{TORN}")
def r14_get_many_ignores_an_intent_of_its_first_pass(right):
    async def broken(client, old, new, key):
        versions = await right(client, old, new, key)
        return versions and [each for each in versions if each != old.get(key)]

    return broken


@bug(atomic_reads, "_versions", RUSH, f"^{TORN}")
def r14_get_many_takes_dropped_intents_for_plain_writes(right):
    async def broken(client, old, new, key):
        versions = await right(client, old, new, key)
        return versions and [each for each in versions if each[VALUE] != atomic_reads._DROPPED]

    return broken


PURGES = BANK.but(work="bank+interludes", seconds=0.5)


@bug(atomic_reads, "_shows_purge", PURGES, f"^{TORN}")
def r14_get_many_notices_no_purge(right):
    return lambda old, new: False


@bug(Ranges, "digest", PURGES, f"^{TORN}")
def r14_a_page_tells_of_no_purge(right):
    return lambda self, prefix: min(right(self, prefix), 1)


# --- What an aborted attempt puts back -------------------------------------------------

ABORTS = STALLS.but(work="bank+applications", setup=[*STALLS.setup, _only(transfer=2, read=1)])
JOBS = BANK.but(work="bank+claims", setup=[_only(read=1)])


def _its_own_version(right):
    return lambda known: known[VERSION]


for _name, _module, _runs, _wrong in (
    ("a watch shows", iterators, ABORTS, f"^w1 {PUT_BACK}"),
    ("a watch of a prefix shows", following, ABORTS, f"^w2 {PUT_BACK}"),
    ("a mirror shows", following, ABORTS, f"^w3 {PUT_BACK}"),
    ("a history shows", kv, ABORTS, f"^a history {PUT_BACK}"),
    ("a claim counts anew for", claim, JOBS, "^too few attempts"),
    ("a retry delay ends at", selection, JOBS, EARLY),
):
    add(f"{_name} what was put back", Break(_module, "written_at", _its_own_version), _runs, _wrong)


@bug(_intents, "undoing", ABORTS, PUT_BACK)
def a_member_puts_a_value_back_as_a_write(right):
    return lambda serial, written: serial


@bug(claim, "_is_put_back", JOBS, "^a finished job runs again")
def an_aborted_attempt_saves_a_finished_job(right):
    return lambda latest, ver, successor: False


@bug(claim, "_is_put_back", JOBS, "^a job is lost")
def a_claim_deletes_the_job_that_a_transaction_has_put(right):
    return lambda latest, ver, successor: latest[VERSION] > ver and latest[VALUE] is not None
