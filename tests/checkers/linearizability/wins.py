"""What the answers to exclusive sets and to settles prove about the writer of a version (R11).

The exclusive sets of one client with the same key, version and value are *attempts* of one write.
If an attempt has won without being told so, exactly one later attempt or settle hears of it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Container, Iterator
from itertools import accumulate

from .history import APPENDS, SHOWN, Name, Operation, Outcome, name_of, own_token


class Wins:
    """The wins and losses that the calls of one key were told.

    Args:
        in_order: the versions that are known to have been chosen before all higher ones.
    """

    def __init__(self, operations: list[Operation], in_order: Container[int] = ()) -> None:
        self._in_order = in_order
        self._operations = operations
        self._by_name = {name_of(each): each for each in operations}
        self._gaps = [*_gaps(operations)]
        self._groups: dict[object, list[Operation]] = defaultdict(list)  # attempts and settles
        for operation in operations:
            self._groups[self._group_of(operation)].append(operation)

    def _write_of(self, call: Operation) -> Operation:
        """Return the write that a settle is about, or else the call itself."""
        return self._by_name.get((call.client, call.of), call)

    def _group_of(self, call: Operation) -> object:
        write = self._write_of(call)
        if write.exclusive:
            return write.client, write.session, write.ver, own_token(write)
        return _writer(call)

    def _is_foreign(self, call: Operation) -> bool:
        """Return whether a call settles the exclusive set of another client."""
        write = self._write_of(call)
        return write.exclusive and write.session != call.session

    def may_be_skipped(self, ver: int | None) -> bool:
        """Return whether a later version may have been chosen while this one was undecided."""
        return ver not in self._in_order and any(ver in gap for gap in self._gaps)

    def problems(self) -> Iterator[str]:
        """Yield each call that was told of a win which another call was told of too.

        A settle by another client may share the win of an attempt: the members do not know who
        was told.
        """
        first: dict[int, Operation] = {}
        told: dict[int, Operation] = {}
        for call in filter(is_win, self._operations):
            if not call.entries:
                continue
            ver = call.entries[0].ver
            other = first.setdefault(ver, call)
            is_shared = self._group_of(other) != self._group_of(call)
            if not is_shared and not self._is_foreign(call):
                other = told.setdefault(ver, call)
                is_shared = _writer(other) != _writer(call)
            if is_shared:
                yield f"two writers of version {ver}: {other} / {call}"

    def writers_for(self, win: Operation) -> set[Name]:
        """Return the writes whose proposal may be the one that a winner was told of."""
        attempts = {
            name_of(each)
            for each in self._groups[self._group_of(win)]
            if each.exclusive and each.outcome is Outcome.UNKNOWN and each.began <= win.ended
        }
        return attempts | {_writer(win)}

    def loss_of(self, write: Operation) -> Operation | None:
        """Return a call whose answer proves that the proposal of a write is never chosen."""
        group = self._groups[self._group_of(write)]
        if not write.exclusive:
            return next((each for each in group if each.of is not None and self._lost(each)), None)
        if self._lost(write):
            return write
        if any(map(is_win, group)):
            return None
        in_doubt = [each for each in group if each.outcome is Outcome.UNKNOWN]
        for call in filter(self._lost, group):
            if self._is_foreign(call):
                if call.of == write.id:
                    return call
            # A concurrent attempt may have claimed the win, and then have been cancelled.
            elif write.ended < call.began and not any(
                each.began <= call.ended and (call.began <= each.ended or self._is_foreign(each))
                for each in in_doubt
            ):
                return call
        return None

    def _lost(self, call: Operation) -> bool:
        """Return whether a call was told that its write has not been chosen, and never will be.

        That leaves out a skipped version, for which a reader may finish a lone vote later.
        """
        if call.exclusive and call.outcome is Outcome.TAKEN:
            return True
        is_refused = call.exclusive and call.outcome is Outcome.COMPACTED
        return (is_refused or is_denial(call)) and not self.may_be_skipped(call.ver)


def is_win(call: Operation) -> bool:
    """Return whether a call was told that its own write is chosen, and not just an equal one."""
    is_own = call.exclusive or call.call == "settle" or call.call in APPENDS
    return is_own and call.outcome is Outcome.OK


def is_denial(call: Operation) -> bool:
    """Return whether this is a settle which says that its write has not taken effect."""
    return call.call == "settle" and call.outcome is Outcome.NONE


def _writer(call: Operation) -> Name:
    """Return the name of the write that a settle is about, or else that of the call itself."""
    return call.client, call.id if call.of is None else call.of


def _gaps(operations: list[Operation]) -> Iterator[range]:
    """Yield the versions that each set may skip: those above all that was shown before it began."""
    shown = sorted(
        (each.ended, entry.ver)
        for each in operations
        if each.outcome in SHOWN
        for entry in each.entries
    )
    times = [time for time, _ in shown]
    tops = [*accumulate((ver for _, ver in shown), max, initial=-1)]
    for each in operations:
        may_write = each.call in {"set", "propose"} and each.outcome is not Outcome.FAILED
        if may_write and (gap := range(tops[bisect_left(times, each.began)] + 1, each.ver or 0)):
            yield gap
