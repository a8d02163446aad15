"""Rotates the journal, and runs the checkpoint after which its older file may be overwritten.

A checkpoint runs in small steps, between which clients are served. If the journal fills up again
before the checkpoint has ended, there is nowhere to write. Clients must then wait, and after
``CHECKPOINT_TIMEOUT`` they are refused with the reason.

A failed disk is handled by reopening the storage, but a checkpoint that is merely late is not.
Reopening would restart the very compaction of RocksDB that the checkpoint is waiting for.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from paxoskv._base.tasks import run_in_thread
from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.limits import CHECKPOINT_STEP_VERSIONS, MAX_DIRTY_KEYS, REPAIR_INTERVAL
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.keyspace import Acceptor

from ._records import RecordBuffer
from .failures import Lifetime

CHECKPOINT_TIMEOUT: Final = 2.0
"""How long a full journal blocks clients, in seconds, before they are refused with the reason.
This is shorter than the timeout after which a client drops a silent connection."""

_BACKLOG_POLL: Final = 0.1  # seconds between checks whether RocksDB compaction has caught up
_SLOW_CHECKPOINT: Final = "the journal waits for a checkpoint: the machine or its disk is too busy"


class Checkpointer:
    """Decides when a checkpoint begins, and runs one at a time.

    Args:
        record: collects the frames for the journal's next record, and counts their requests.
        keys: the keys that those frames change.
        acceptor: is marked for catch-up if requests were refused.
        lifetime: is ended if a checkpoint fails while the journal is full.
    """

    def __init__(
        self,
        journal: Journal,
        record: RecordBuffer,
        keys: Keys,
        acceptor: Acceptor,
        lifetime: Lifetime,
    ) -> None:
        self._journal = journal
        self._record = record
        self._keys = keys
        self._acceptor = acceptor
        self._lifetime = lifetime
        self._trouble = lifetime.trouble
        self._current: Checkpoint | None = None
        self._begun = trio.Event()  # set while there is a current checkpoint
        self._ended = lifetime.parking_lot()  # tasks that wait for its end
        self._refuse_at = math.inf  # the deadline of those tasks

    @property
    def must_rotate(self) -> bool:
        """Whether the journal must rotate before another record is written.

        A file is full at 14 to 24 MiB, or after 39,000 to 65,536 requests. The threshold is random,
        so that the members do not all checkpoint at the same moment.
        """
        return (
            self._journal.full
            or self._record.requests_since_rotation >= self._journal.share * MAX_DIRTY_KEYS
        )

    def rotate(self, *, early: bool = False) -> None:
        """Rotate the journal if required or ``early``, unless a checkpoint is still in progress."""
        if (early or self.must_rotate) and self._current is None:
            self._journal.rotate()
            self._current = Checkpoint(self._keys, self._journal.number)
            self._record.on_rotation()
            self._begun.set()

    async def wait(self) -> None:
        """Wait until the current checkpoint or the lifetime ends. All callers share one deadline.

        Raises:
            StoreError: the checkpoint takes too long.
        """
        self._refuse_at = min(self._refuse_at, trio.current_time() + CHECKPOINT_TIMEOUT)
        with trio.move_on_at(self._refuse_at):
            await self._ended.park()
        if trio.current_time() >= self._refuse_at and not self._lifetime.ended.is_set():
            reason = self._trouble.not_checkpointing or _SLOW_CHECKPOINT
            self._trouble.cannot_serve(reason)
            raise StoreError(reason)

    async def run(self, is_full: Callable[[], bool], on_end: Callable[[], None]) -> None:
        """Write the checkpoint of each rotation, until cancelled or the disk has failed.

        If a checkpoint fails, for example because the disk is full, the journal still holds every
        change. So the acceptor keeps serving until the journal is full as well.

        Args:
            is_full: returns whether the acceptor has no room for another frame.
            on_end: called after each checkpoint.

        Raises:
            StoreDamaged: the data on disk is corrupt.
        """
        while True:
            await self._begun.wait()
            checkpoint = self._current
            assert checkpoint is not None
            try:
                await self._wait_for_compaction()
                await self._write(checkpoint)
            except StoreDamaged as error:
                raise self._lifetime.fail(error) from None
            except StoreError as error:
                if is_full():
                    self._lifetime.fail(error)
                    return
                self._trouble.cannot_checkpoint(str(error))
                checkpoint.restart()
                await trio.sleep(REPAIR_INTERVAL)
            else:
                self._end(checkpoint)
                on_end()

    async def _wait_for_compaction(self) -> None:
        assert self._keys.rows is not None
        while reason := self._keys.rows.backlog():
            self._trouble.cannot_checkpoint(reason)
            await trio.sleep(_BACKLOG_POLL)

    async def _write(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint in steps, between which clients are served, and flush it.

        Each step writes two extra versions per request since the previous step. A request dirties
        at most two versions, apart from the rare Purge, so checkpoints keep up with any write load.
        """
        record, requests = self._record, 0
        while checkpoint.write(CHECKPOINT_STEP_VERSIONS + 2 * requests):
            before = record.requests_since_rotation
            await trio.lowlevel.checkpoint()
            requests = record.requests_since_rotation - before
        await run_in_thread(checkpoint.flush)

    def _end(self, checkpoint: Checkpoint) -> None:
        """End a durable checkpoint, begin the next one if it is due, and wake the waiting tasks."""
        if self._trouble.not_serving:  # commits were among the refused requests
            self._acceptor.missed_unknown = True
        self._trouble.end()
        checkpoint.end()
        self._current, self._begun, self._refuse_at = None, trio.Event(), math.inf
        self.rotate()
        self._ended.unpark_all()

    def checkpoint_all(self) -> None:
        """Checkpoint all changes in one blocking call, at a stop. :meth:`run` must have ended.

        Raises:
            StoreError: the disk has failed.
        """
        if self._current is not None:
            self._current.restart()
            self._current.complete()
        Checkpoint(self._keys, self._journal.number).complete()
