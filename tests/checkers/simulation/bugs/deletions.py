"""Bugs around deleted keys: in scans, compaction, ``delete_prefix`` and purges."""

from __future__ import annotations

from paxoskv.client.admin import compaction
from paxoskv.client.features import deletion
from paxoskv.locks import _protection
from paxoskv.paxos import scanner
from paxoskv.paxos.acceptor import Register
from paxoskv.paxos.keyspace import Key
from paxoskv.paxos.messages import ColumnPage, Commit
from paxoskv.paxos.scanner import Scanner
from tests.checkers.simulation import clients, operators
from tests.support import purge_bugs
from tests.support.breaks import replacement

from .table import FALSE_BELIEF, FORGOTTEN, NO_HANDOVER, STALE, Runs, add, bug

TENANTS = Runs("locks+tenants", 4.0, seeds=60)


def _scans(compactions: int = 0) -> Runs:
    """Let the clients mostly delete and scan. Compactions spread the tombstones."""
    calls = {"put": 3, "delete": 3, "scan": 4, "compact": compactions}
    faults = "partition", "one way", "lost connections", "kill"
    return Runs("calls", 3.0, faults, seeds=400, setup=[replacement(clients, "CALLS", calls)])


@bug(Scanner, "_is_complete", _scans(), STALE)
def a_key_that_a_page_omits_counts_as_never_seen(_):
    return lambda *_: True


@bug(Key, "scanned", _scans(), FALSE_BELIEF)
def a_page_shows_a_vote_as_chosen(_):
    def broken(key, name):
        kept = key.registers.get(key.top)
        if kept is None or isinstance(kept, Register):
            return name, key
        return name, key.top, kept[0], kept[1], kept[2]

    return broken


@bug(scanner, "compare", _scans(), STALE)
def a_scan_overlooks_undecided_keys(right):
    def only_columns(page):
        return page._replace(undecided=()) if isinstance(page, ColumnPage) else page

    return lambda pages: right({who: only_columns(page) for who, page in pages.items()})


@bug(compaction, "commit_frames", _scans(compactions=1), FORGOTTEN)
def a_compaction_drops_without_commits(right):
    def broken(floors):
        for requests in right(floors):
            yield [each for each in requests if not isinstance(each, Commit)]

    return broken


@bug(deletion, "lease_of", TENANTS, "and not just the value with a TTL")
def delete_prefix_ignores_a_ttl(_):
    return lambda _: None


@bug(_protection, "is_lock", TENANTS, "and not just the lock")
def delete_prefix_ignores_a_lock(_):
    return lambda *_: False


def _purge(name: str, violation: str, work: str = "calls+purges") -> None:
    all_new = replacement(operators, "CHANGES", ["all new"])  # so all depends on the handover
    runs = Runs(work, 8.0, (), setup=[all_new])
    add(f"a purge lacks {name}", purge_bugs.BUGS[name], runs, violation)


# The other bugs of purges need rare moments, which the tests of members and storage arrange.
# The option `--bug` of the simulation plants any of them.
_purge("version", "a version is chosen after it was purged")
_purge("hold-writes", r"answers (Prepare|Accept)\(.* after Freeze")
_purge("hold-reads", r"answers (Read|Find)\(.* after Freeze")
_purge("all", "though not all were frozen")
_purge("hand-ranges", NO_HANDOVER, "calls+changes+purges")
_purge("hand-kept", "believes that a key is purged", "calls+changes+purges")
