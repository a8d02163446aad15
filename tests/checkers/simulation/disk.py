"""The disk of a machine: that of `tests.member.storage.disks`, where things take time, and fail."""

from __future__ import annotations

import errno
from collections.abc import Callable
from random import Random
from typing import NamedTuple

import cbor2
import trio
from sortedcontainers import SortedDict

from paxoskv._base.identity import Epoch
from paxoskv.member.storage.changelog import NEW_LOG
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.member.storage.membership import membership_row
from paxoskv.member.storage.records import COUNT, JOURNAL, MEMBERSHIP
from tests.member.storage import disks

FILE_BYTES = 32 * disks.PAGE
"""The size of each file of the journal: so small that the files turn often."""

MAX_RECORD_BYTES = FILE_BYTES // 4
"""The largest record of the journal."""

SEED = b"of checksums"


class Killed(BaseException):
    """The process was killed in the middle of an access to its disk."""


class Image(NamedTuple):
    """A copy of a data directory: the files of the journal, and the rows."""

    files: list[bytes]
    rows: dict[bytes, bytes]


class Disk(disks.Disk):
    """The disk of one acceptor, which outlives the acceptor's process.

    Args:
        rng: decides how long everything takes, and what a crash leaves.
        sync_time: how many seconds a sync usually takes, on average.
        joins: for a newcomer, the epoch of its cluster.
        is_steady: whether all syncs take about as long, as on a network disk.

    Attributes:
        sync_time: how many seconds a sync takes at the moment, on average.
        extra_delay: returns how many more seconds the next sync takes.
        full: whether nothing can be saved to the rows. The files of the journal have their size.
        failing: how many of the writes to the journal fail.
        fails_once: whether the next one fails.
        opened: how often it was opened.
        initial: what ``paxoskv init`` or ``paxoskv join`` has made.
    """

    def __init__(
        self, rng: Random, sync_time: float, joins: Epoch | None, *, is_steady: bool = False
    ) -> None:
        super().__init__(rng, FILE_BYTES, self._happens)
        self.usual_sync_time = self.sync_time = sync_time
        self._is_steady = is_steady
        self.extra_delay: Callable[[], float] = lambda: 0.0
        self.full = False
        self.failing = 0.0
        self.fails_once = False
        self.opened = 0
        self._fatal: tuple[int, Callable[[], None]] | None = None
        self._go_on = trio.Event()
        self._journal: Journal | None = None
        rows = self.open_rows()
        rows.write([(COUNT, cbor2.dumps(0)), (JOURNAL, bytes(8)), NEW_LOG])
        if joins is not None:
            rows.write([(MEMBERSHIP, membership_row(joins, has_served=False))])
        rows.flush()
        self.initial = self.image()

    def image(self) -> Image:
        """Copy the directory as it is at this moment."""
        return Image([bytes(each.shown) for each in self._contents], dict(self._flushed))

    def restore(self, image: Image) -> None:
        """Replace the directory with a copy, and sync that. No process may use it."""
        for content, data in zip(self._contents, image.files, strict=True):
            content.disk[:] = content.shown[:] = data
            content.unsynced.clear()
        self._flushed, self._batches = SortedDict(image.rows), []

    def open(self) -> tuple[Keys, Journal]:
        """Open what an acceptor has on disk."""
        self.opened += 1
        keys, self._journal = Keys(self.open_rows()), self.open_journal(SEED)
        return keys, self._journal

    def crash(self, *, power: bool) -> None:
        """End the process. What it still waits for ends at once."""
        self._fatal = None
        self.hurry()
        super().crash(power=power)

    def hurry(self) -> None:
        """End a sync that is slow."""
        self._go_on.set()
        self._go_on = trio.Event()

    def doom(self, crash: Callable[[], None] | None) -> None:
        """Let one of the next accesses be the last: in its middle, ``crash`` is called.

        None: that no longer happens.
        """
        self._fatal = None if crash is None else (self.rng.randrange(4), crash)

    async def sync(self) -> None:
        """Wait as long as a sync takes. Like a thread that waits, this cannot be cancelled."""
        factor = self.rng.uniform(0.8, 1.2) if self._is_steady else self.rng.expovariate(1.0)
        seconds = factor * self.sync_time + self.extra_delay()
        with trio.CancelScope(shield=True), trio.move_on_after(seconds):
            await self._go_on.wait()

    def _happens(self, access: str) -> None:
        if self._fatal is not None:
            left, crash = self._fatal
            self._fatal = left - 1, crash
            if not left:
                crash()
                if self._journal:  # a task that is runnable takes a last step, and may add a record
                    self._journal._failure = "the process is killed"
                raise Killed
        if self.full and access in {"save", "flush"}:
            raise OSError(errno.ENOSPC, "no space left on device")
        if self.fails_once and access == "write":
            self.fails_once = False
            raise OSError(errno.EIO, "input/output error")
        if self.failing and access in {"write", "sync"} and self.rng.random() < self.failing:
            raise OSError(errno.EIO, "input/output error")
