"""Bugs in the watches that skip no version."""

from __future__ import annotations

from paxoskv.client.features import every
from paxoskv.client.features.every import EveryVersion
from paxoskv.client.features.every_prefix import EveryOfPrefix
from paxoskv.client.features.following import AllKeysWatch
from paxoskv.member.acceptor import _recent
from paxoskv.paxos.operation import VERSION
from paxoskv.paxos.scanner import Scanner
from tests.checkers.linearizability.changes import REPEATS, SKIPS
from tests.checkers.simulation import clients, consumers
from tests.checkers.simulation.consumers import NO_CHANGE
from tests.support.breaks import replacement

from .table import CRASHES, Runs, bug

CALLS = Runs("calls+every", 2.0, CRASHES, seeds=60)
BANK = Runs("bank+every", 3.0, (), seeds=60)
RESTARTS = [replacement(consumers, "HABITS", [(0.7, 0.0)] * 3), replacement(clients, "AIM", 5)]
"""All consumers are often down, and few calls compete with the purges."""

PURGES = Runs("calls+purges+every", 4.0, (), seeds=60, setup=RESTARTS)
TO_THE_END = PURGES.but(brief=False)  # only then is a key missed that has never been delivered
NO_MEMORY = [replacement(_recent, "MAX_RECALL_VALUE", -1)]


@bug(EveryVersion, "_read", CALLS.but(setup=NO_MEMORY), SKIPS)
def a_lost_run_is_skipped_without_an_error(right):
    async def broken(self, key):
        run, end = await right(self, key)
        return ([*run, self._behind[key]], "") if end == "missed" else (run, end)

    return broken


@bug(every, "follows", CALLS.but(setup=NO_MEMORY), SKIPS)
def a_run_from_a_floor_passes_for_complete(right):
    return lambda run, known: bool(run)


@bug(EveryVersion, "__init__", CALLS, REPEATS)
def a_resumed_watch_begins_one_version_early(right):
    def broken(self, whole, namespace, after):
        right(self, whole, namespace, {key: ver - 1 for key, ver in after.items()})

    return broken


@bug(every, "written_at", BANK, NO_CHANGE)
def a_put_back_value_counts_as_a_change(right):
    return lambda known: known[VERSION]


@bug(every, "is_intent", BANK, f"{NO_CHANGE}|ProtocolError")
def an_intent_counts_as_a_change(right):
    return lambda value: False


@bug(every, "is_purged", PURGES, NO_CHANGE)
def the_tombstone_of_a_purge_counts_as_a_change(right):
    return lambda known: False


@bug(EveryVersion, "_may_pass", PURGES.but(setup=RESTARTS + NO_MEMORY), SKIPS)
def the_tombstone_of_a_purge_is_always_passed(right):
    return lambda self, key, ver, read: True


@bug(Scanner, "purged", TO_THE_END, SKIPS)
def a_scan_after_a_gap_ignores_range_versions(right):
    return frozenset()


@bug(EveryOfPrefix, "_on_purge", TO_THE_END, SKIPS)
def each_purge_passes_for_handled(right):
    return lambda self, ver, **_: right(self, ver, is_handled=True)


@bug(AllKeysWatch, "_omits_deleted", CALLS.but(brief=False, setup=RESTARTS), SKIPS)
def the_pages_of_a_scan_omit_deleted_keys(right):
    return True
