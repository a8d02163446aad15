"""Slows down a client that keeps asking with an outdated index.

A query with an outdated index is answered at once. Some clients never send the current index, for
example because they wait on the highest ModifyIndex of a listing. Such a client asks again
immediately, and so keeps the gateway and the acceptors busy while nothing changes.

But just after a change, many correct clients also ask with one and the same outdated index, and
they must not wait. So an answer is delayed only if **the same result was already sent for that
index, and the result has not changed for a second**. A change ends the delay.

The gateway may have begun to observe a result just after a change that it did not see. So the first
second of observation counts as a second after a change. There is one exception: if a client sends a
key's ModifyIndex for a listing, no earlier listing can have had that index. Its repetitions are
delayed from the start, unless the gateway has really seen a change.

The tables are bounded. If an entry is dropped, a client is merely answered once without a delay.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, NamedTuple, TypeVar

import trio

from .limits import MAX_PACED_QUERIES

_T = TypeVar("_T")

_QUIET_TIME: Final = 1.0  # seconds


class _Observation(NamedTuple):
    """A view's result, when the gateway first saw it, and whether it had seen another before."""

    result: int
    since: float
    has_changed: bool


class Pacing:
    """Remembers recent answers. It keeps only the hashes of views, which may be long."""

    def __init__(self) -> None:
        self._observations = OrderedDict[Hashable, _Observation]()  # by view
        self._answered = OrderedDict[Hashable, int]()  # the last result, by view and client's index

    def should_delay(self, view: Hashable, result: int, known: int, *, is_foreign: bool) -> bool:
        """Return whether the answer to an outdated index should wait.

        Args:
            view: what the client asks for.
            result: identifies what the view has now.
            known: the client's index.
            is_foreign: whether the view can never have had that index.
        """
        seen = self._observe(view, result)
        if self._answered.get((hash(view), known)) != result:
            return False
        is_quiet = trio.current_time() - seen.since >= _QUIET_TIME
        return is_quiet or (is_foreign and not seen.has_changed)

    def record(self, view: Hashable, result: int, known: int) -> None:
        """Remember that a client with the index ``known``, or 0, is sent a result."""
        self._observe(view, result)
        _remember(self._answered, (hash(view), known), result)

    def _observe(self, view: Hashable, result: int) -> _Observation:
        seen = self._observations.get(hash(view))
        if seen is None or seen.result != result:
            seen = _Observation(result, trio.current_time(), has_changed=seen is not None)
        _remember(self._observations, hash(view), seen)
        return seen


def _remember(table: OrderedDict[Hashable, _T], key: Hashable, value: _T) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > MAX_PACED_QUERIES:
        table.popitem(last=False)
