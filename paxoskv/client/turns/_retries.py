"""Recognizes a compare-and-set that tries again, whose ``get`` must take the turn. No I/O.

A ``set`` names its version before it queues, so the writer ahead of it usually takes that version.
It may not overtake the queue either, or a distant holder of the turn would never win. So if a
caller has read a key and then lost the next version, that caller is *armed*: its next ``get`` waits
for the turn, and keeps it for the ``set`` that follows, as ``update`` does for its function. No
turn is held while the caller sleeps.

A *caller* is a task or a thread, so one that only reads is never armed. But some programs make each
call in a new task, as ``asyncio.wait_for`` may. So the whole client counts as one more caller,
which is armed only if the ``get`` and the ``set`` had different callers.

A caller stays armed for as long as one ``get`` and one ``set`` alternate. Its first ``set`` never
arms it, so one that tries once and then reads the winner does not wait. An armed ``get`` waits for
at most half of its remaining time. A caller that needs ``TURN_TIME`` or more from its ``get`` to
its ``set`` is not armed, and one that sleeps for longer than ``RETRY_MEMORY`` is forgotten.

Some loops are never armed, such as one that makes each attempt in a new task, or reads the key
several times for each ``set``. Their sets count as a :class:`.SetLoop` instead, as if nothing had
been read.
"""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from paxoskv.limits import MAX_RETRYING_CALLERS, MAX_TURN_SLICE, RETRY_MEMORY, TURN_TIME


@dataclass(slots=True)
class Retry:
    """What one caller has lately done with one key. Times are in seconds.

    Attributes:
        has_set: whether it has set the key.
        reads_first: whether its last ``set`` had its version from its own ``get``.
        is_armed: whether its first ``get`` after that ``set`` takes the turn.
        gets: how many it has begun since that ``set``.
        read: when the last of them has returned, and the version after its result.
        first_read: when the first of them has returned.
        work: how long it usually takes from a ``get`` to the ``set``.
    """

    has_set: bool = False
    reads_first: bool = False
    is_armed: bool = False
    gets: int = 0
    read: tuple[float, int] | None = None
    first_read: float = 0.0
    work: float = 0.0

    @property
    def took_turn(self) -> bool:
        """Whether the caller's latest ``get`` is the one that takes the turn."""
        return self.is_armed and self.gets == 1

    @property
    def hold(self) -> float:
        """For how long a turn is kept between the caller's ``get`` and its ``set``."""
        return min(2 * self.work + MAX_TURN_SLICE, TURN_TIME)


class Retries:
    """The callers of one key. Each is an object that can be weakly referenced.

    Attributes:
        until: when the record is forgotten, unless the key is set again.
        has_rivals: whether the last ``set`` has lost, or others have written since the one before.
    """

    __slots__ = ("_anybody", "_callers", "_won", "has_rivals", "until")

    def __init__(self, now: float) -> None:
        self.until, self.has_rivals = now + RETRY_MEMORY, True
        self._anybody = Retry()
        self._callers: WeakKeyDictionary[object, Retry] = WeakKeyDictionary()
        self._won: int | None = None  # by the last set

    def _of(self, caller: object) -> Retry:
        retry = self._callers.get(caller) or Retry()
        if len(self._callers) < MAX_RETRYING_CALLERS:
            self._callers[caller] = retry
        return retry

    def _readers(self, caller: object) -> list[Retry]:
        own = self._of(caller)
        return [own] if own.reads_first else [own, self._anybody]

    def begin_get(self, caller: object) -> float:
        """Return for how long a ``get`` keeps the turn for its ``set``; 0: it takes no turn."""
        hold = 0.0
        for retry in self._readers(caller):
            retry.gets += 1
            if retry.took_turn:
                hold = retry.hold
        return hold

    def end_get(self, caller: object, now: float, following: int) -> None:
        """Record that a ``get`` has returned the version before ``following``."""
        for retry in self._readers(caller):
            if retry.read is None:
                retry.first_read = now
            retry.read = now, following

    def begin_set(self, caller: object, now: float, ver: int, *, is_in_loop: bool) -> Retry | None:
        """Return the record of the ``get`` from which a ``set`` has its version, if any.

        Args:
            is_in_loop: whether it continues a :class:`.SetLoop`. If that is the caller's own, it
                is a coincidence that another caller has read the version before.
        """
        own = self._of(caller)
        for retry in [own] if is_in_loop and own.has_set else [own, self._anybody]:
            if retry.read is not None and retry.read[1] == ver:
                # The first `get` takes the turn, which should last through any further ones.
                began = retry.first_read if now - retry.first_read < TURN_TIME else retry.read[0]
                retry.work = max(now - began, retry.work / 2)
                return retry
        return None

    def end_set(self, caller: object, now: float, reader: Retry | None, won: int | None) -> None:
        """Record that a ``set`` has written the version ``won``; None: it has not.

        Args:
            reader: the result of :meth:`begin_set`.
        """
        self.until = now + RETRY_MEMORY
        self.has_rivals, self._won = won is None or won - 1 != self._won, won
        own = self._of(caller)
        own.reads_first = own is reader
        for retry in self._readers(caller):
            # The client as a whole may run several such loops, whose calls do not alternate.
            alternates = retry is self._anybody or (retry.has_set and retry.gets == 1)
            can_win = retry is reader and alternates and retry.work < TURN_TIME
            retry.is_armed = can_win and (retry.is_armed or won is None)
            retry.has_set, retry.gets, retry.read = True, 0, None
