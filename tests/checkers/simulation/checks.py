"""Checks what the calls returned against what the observer heard.

The observer knows when each proposal was chosen: when the last vote of its quorum was told. A
history of calls shows that only once a call has returned the proposal. So these checks of the rules
R6, R7 and R11 are stricter than those of a history.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

from paxoskv.paxos.messages import Instance
from paxoskv.values import to_entry
from tests.checkers.linearizability.history import (
    APPENDS,
    Entry,
    Operation,
    Outcome,
    token,
    token_of,
)

from .observer import Decided, Observer

READS = {"get", "latest"}

BELOW = "it has won below"
"""How the violation begins if a set or a settle revives a version that the key has skipped."""


def check_calls(calls: list[Operation], observer: Observer) -> Iterator[str]:
    """Yield all that is wrong with the calls, for people."""
    by_key: dict[str, list[Decided]] = {}
    for chosen in observer.chosen.values():
        by_key.setdefault(chosen.instance.key, []).append(chosen)
    rising = _rising(observer)
    for call in calls:
        highest = _highest_before(call, rising.get(call.key, []))
        for problem in _check(call, observer, highest, by_key.get(call.key, [])):
            yield f"{problem}: {call}"
    decisive = [each for each in calls if each.exclusive or each.call == "settle"]
    for call in decisive:
        if later := _revived_below(call, decisive, observer, rising.get(call.key, [])):
            yield f"{BELOW} {later}, which was chosen before it began: {call}"


def in_order(observer: Observer) -> dict[str, set[int]]:
    """Return, by key, the versions that were chosen before all higher ones."""
    return {key: {each.instance.ver for each in found} for key, found in _rising(observer).items()}


def _rising(observer: Observer) -> dict[str, list[Decided]]:
    """Return, by key, what was chosen before all higher versions, sorted by time and so by version.

    A key may get tens of thousands of versions in one run. A scan for each call would be too slow.
    """
    found: dict[str, list[Decided]] = {}
    for chosen in sorted(observer.chosen.values(), key=lambda each: each.order):
        earlier = found.setdefault(chosen.instance.key, [])
        if not earlier or chosen.instance > earlier[-1].instance:
            earlier.append(chosen)
    return found


def _highest_before(call: Operation, rising: list[Decided]) -> Decided | None:
    """Return the highest version that was chosen before a call began."""
    count = bisect_left(rising, call.began, key=lambda each: each.order)
    return rising[count - 1] if count else None


def _revived_below(
    call: Operation, calls: list[Operation], observer: Observer, rising: list[Decided]
) -> Decided | None:
    """Return a later version that should have kept an exclusive set or a settle from winning.

    The call may report, or finish, a write that was under way before it began.
    """
    won = observer.chosen.get(Instance(call.key, call.ver))
    if won is None or call.outcome is not Outcome.OK or won.order < call.began:
        return None
    above = bisect_right(rising, won.instance, key=lambda each: each.instance)
    if above == len(rising) or (first := rising[above]).order >= call.began:
        return None
    # It may hear of the win of a concurrent call that has rightly proposed.
    began = min(
        each.began
        for each in calls
        if (each.client, each.key, each.ver) == (call.client, call.key, call.ver)
        and each.ended > call.began
    )
    is_late = first.order < began < observer.under_way_since(won)
    return first if is_late else None


def _check(
    call: Operation, observer: Observer, highest: Decided | None, chosen: list[Decided]
) -> Iterator[str]:
    if call.outcome in (Outcome.UNKNOWN, Outcome.FAILED):
        return
    for told in call.entries:
        found = observer.chosen.get(Instance(told.key, told.ver))
        if found is None or found.order > call.ended:
            yield f"version {told.ver} was told before it was chosen"
        elif token_of(_entry(found)) != token_of(told):
            yield f"version {told.ver} holds {found.proposal}"
    if call.outcome not in (Outcome.OK, Outcome.NONE):
        return
    entry = call.entries[0] if call.entries else None
    if call.call == "get" and call.ver is not None:
        asked = observer.chosen.get(Instance(call.key, call.ver))
        if entry is None and asked is not None and asked.order < call.began:
            yield "it did not see what was chosen before it began"
    elif highest is None:
        return
    elif call.call in READS and not _is_fresh(call, entry, highest, chosen):
        yield f"older than {highest}, which was chosen before it began"
    elif call.call in {"add", *APPENDS} and entry is not None:
        if highest.instance.ver >= entry.ver:
            yield f"not newer than {highest}, which was chosen before it began"
        yield from _check_append(call, entry, observer)
    elif call.call == "history" and (entry is None or call.entries[-1].ver < highest.instance.ver):
        yield f"it lacks {highest}, which was chosen before it began"


def _is_fresh(
    call: Operation, entry: Entry | None, highest: Decided, chosen: list[Decided]
) -> bool:
    """Return whether a read shows nothing older than ``highest``.

    If a ``get`` returned None, it may have seen a tombstone.
    """
    if entry is not None:
        return entry.ver >= highest.instance.ver
    return call.call == "get" and any(
        each.proposal.value is None
        and each.order < call.ended
        and each.instance >= highest.instance
        for each in chosen
    )


def _check_append(call: Operation, entry: Entry, observer: Observer) -> Iterator[str]:
    """Check that the version below is chosen, and that an update was computed from its value."""
    previous: object = None
    if entry.ver > 0:
        found = observer.chosen.get(Instance(entry.key, entry.ver - 1))
        if found is None or found.order > call.ended:
            yield "nothing was chosen below it"
            return
        previous = _entry(found).val
    if call.call == "update" and token(call.attempts[-1].base) != token(previous):
        yield f"it was not made from {previous!r}, which is below it"


def _entry(chosen: Decided) -> Entry:
    told = to_entry(*chosen.instance, chosen.proposal.value)
    return Entry(told.key, told.ver, told.val, told.deleted)
