"""How an acceptor notices that its disk has failed, and how it reports that.

After a failure, the state in memory may be ahead of the disk, and none of it may be used any longer
(R1). So every access to it goes through a :class:`Lifetime`, which the first failure ends.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final, NoReturn, TypeVar, TypeVarTuple

import trio

from paxoskv.errors import PaxosKVError, StoreDamaged, StoreError
from paxoskv.member.storage.scrub_record import ScrubRecord

logger: Final = logging.getLogger("paxoskv.acceptor.host")

_ArgsT = TypeVarTuple("_ArgsT")
_ResultT = TypeVar("_ResultT")

FATAL: Final = StoreDamaged, AssertionError, MemoryError
"""The errors after which an acceptor must stop, because its state cannot be trusted. Any other
error ends only the connection or the background job in which it is raised."""

SLOW_SYNC: Final = 1.0  # seconds; a sync of the journal that takes this long is logged
SLOW_SYNC_INTERVAL: Final = 60.0  # seconds after that, in which only one twice as slow is


class Trouble:
    """The current disk problems. Logs when a problem begins, changes its cause, and ends.

    Attributes:
        not_serving: why clients are refused, or None.
        not_checkpointing: why the current checkpoint makes no progress, or None.
        scrub_record: whether the store is known to be damaged. That outlasts :meth:`end`.
    """

    def __init__(self, scrub_record: ScrubRecord | None = None) -> None:
        self.scrub_record = scrub_record or ScrubRecord()
        self.not_serving: str | None = None
        self.not_checkpointing: str | None = None
        self._slow_sync, self._quiet_until = SLOW_SYNC, -math.inf  # of the last line in the log

    def note_sync(self, seconds: float) -> None:
        """Log a slow sync. The rate is bounded, but a short stall does not hide a long one."""
        now = trio.current_time()
        if seconds >= (2 * self._slow_sync if now < self._quiet_until else SLOW_SYNC):
            logger.warning("its disk is slow: a sync of the journal took %.1f s", seconds)
            self._slow_sync, self._quiet_until = seconds, now + SLOW_SYNC_INTERVAL

    def cannot_serve(self, reason: str) -> None:
        """Record why clients are refused."""
        if _cause(reason) != _cause(self.not_serving):
            logger.error("cannot serve: %s", reason)
        self.not_serving = reason

    def cannot_checkpoint(self, reason: str) -> None:
        """Record why the current checkpoint is delayed."""
        if _cause(reason) != _cause(self.not_checkpointing):
            logger.warning("cannot save, and tries again: %s", reason)
        self.not_checkpointing = reason

    def end(self) -> None:
        """Record that all problems are over."""
        if self.not_serving is not None:
            logger.warning("serves again")
        elif self.not_checkpointing is not None:
            logger.warning("saves again")
        self.not_serving = self.not_checkpointing = None


def _cause(reason: str | None) -> str:
    """Return the last part of a reason, such as "No space left on device".

    The earlier parts, such as a table's name, differ with each attempt, and would fill the log.
    """
    return (reason or "").split(": ")[-1]


class Lifetime:
    """The period from opening the storage until it fails or the host stops.

    Args:
        trouble: the problems of the host, which outlast this period.

    Attributes:
        trouble: those problems.
        ended: set when the period has ended.
        why: why it has ended, or ""; later, why the storage cannot be reopened.
    """

    def __init__(self, trouble: Trouble) -> None:
        self.trouble = trouble
        self.ended = trio.Event()
        self.why = ""
        self._lots: list[trio.lowlevel.ParkingLot] = []

    def parking_lot(self) -> trio.lowlevel.ParkingLot:
        """Return a new parking lot, whose tasks are also woken when the period ends."""
        lot = trio.lowlevel.ParkingLot()
        self._lots.append(lot)
        return lot

    def check(self) -> None:
        """Raise :class:`StoreError` if the period has ended."""
        if self.why:
            raise StoreError(self.why)

    def guard(self, access: Callable[[*_ArgsT], _ResultT], *args: *_ArgsT) -> _ResultT:
        """Call a function that accesses the acceptor's state, which it may read from disk.

        Raises:
            StoreError: the period had ended, or the function has ended it by raising this.
            AssertionError, MemoryError: the function had an internal error: see :meth:`abort`.
        """
        if self.why:  # `check`, inlined: this runs for every frame
            raise StoreError(self.why)
        try:
            return access(*args)
        except StoreError as error:
            raise self.fail(error) from None
        except PaxosKVError:
            raise
        except Exception as error:  # noqa: BLE001 - re-raised as a FATAL error
            self.abort(error)

    def end(self, why: str) -> None:
        """End the period, and wake all waiting tasks. If it has ended, the first reason stays."""
        self.why = self.why or why
        self.ended.set()
        for lot in self._lots:
            lot.unpark_all()

    def fail(self, error: StoreError) -> StoreError:
        """End the period because the disk has failed, and return the error to raise."""
        if isinstance(error, StoreDamaged):
            self.trouble.scrub_record.note_damage()  # some callers go on after the error
        elif not self.ended.is_set():
            self.trouble.cannot_serve(str(error))
        self.end(str(error))
        return error

    def abort(self, error: Exception) -> NoReturn:
        """End the period and raise a ``FATAL`` error: a bug may have corrupted the state."""
        self.fail(StoreError(f"an internal error: {type(error).__name__}"))
        if isinstance(error, FATAL):
            raise error
        raise AssertionError("a change of the acceptor's state was cut off") from error
