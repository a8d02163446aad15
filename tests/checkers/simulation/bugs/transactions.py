"""Bugs in transactions, and in what members, readers and backups do about them (rule R14)."""

from __future__ import annotations

from paxoskv import KV
from paxoskv.client import _steps
from paxoskv.client.features import following
from paxoskv.intents import outside_transaction
from paxoskv.member.acceptor import watches
from paxoskv.member.acceptor._expiring import Expiring
from paxoskv.member.jobs import _intents
from paxoskv.paxos.operation import VALUE, VERSION
from paxoskv.transactions._attempt import Attempt
from tests.checkers.chaos import bank, broken_bank
from tests.checkers.linearizability.transactions import HALF, LOST, NO_ORDER, UNWANTED
from tests.support.breaks import replacement

from .table import Runs, add, bug

BANK = Runs("bank", 4.0, (), brief=False, seeds=60)
STALLS = BANK.but(setup=[replacement(bank, "STALLED", 0.05)])
BACKUPS = STALLS.but(work="bank+backups", brief=True)

SPLIT = f"^({HALF}|{LOST})"

for _name, _runs in zip(broken_bank.BUGS, (BANK, STALLS, BACKUPS), strict=True):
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


@bug(KV, "_named", BANK, SPLIT)
def r14_an_error_shows_an_intents_version_at_once(right):
    async def broken(self, key, known):
        return *known[:VALUE], outside_transaction(known[VALUE])

    return broken


@bug(_steps, "past_intents", BANK, f"{SPLIT}|^{NO_ORDER}")
def r14_a_read_returns_an_intents_version_at_once(right):
    async def broken(shared, name, key, latest, deadline):
        if shared.newer is None or name == "transact":
            return await right(shared, name, key, latest, deadline)
        return *latest[:VALUE], outside_transaction(latest[VALUE])

    return broken


_FEED_WITH_INTENTS = replacement(watches, "is_intent", lambda value: False)  # as with 0.15.0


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
