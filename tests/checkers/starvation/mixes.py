"""The programs of one key: what each does, where it is, and how it makes its calls."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from paxoskv.client.turns.state import MAX_TURN_SLICE
from paxoskv.limits import TURN_TIME
from tests.checkers.geography import Geography

from . import advice
from .sicknesses import Sickness

KEY = "contended"

APPENDS = "update", "put", "add"
"""The kinds that pick their version in their turn."""

READS_FIRST = "get-set", "sleeper", "poller"
"""Compare-and-set loops: without a pause, with one after a loss, and with one after a win."""

KINDS = *APPENDS, "latest", *READS_FIRST
"""``latest`` is a compare-and-set loop that continues from the error, and never reads."""

BYSTANDERS = "blind-sleeper", "reading-sleeper", "worker", "one-shot"
"""Programs that need not win, but must not hold the others up. The sleepers pause after every
attempt; the second reads the key first, and again after a loss. A worker takes ``LONG_WORK`` from
its ``get`` to its ``set``. The last kind opens a client for each ``put``, and closes it at once."""

LEASES = "lock", "semaphore", "keep"

CONTENDERS = "holder", "waiter", "trier"
"""The programs of a mix with leases. A holder comes first and stays for several renewals. A waiter
enters one block, however long it must wait. A trier polls: it retries with a short ``wait``."""

LONG_WORK = 0.3

SHORT_TIMEOUTS = 4, 6
"""The range of short timeouts, in the longest round trips of their mix."""

CALLS = "direct", "tasks", "attempts", "scoped"
"""In the writer's own task; each call in a new task; each attempt; each call in a cancel scope."""

NEAR, FARTHEST = 0.0003, 0.075

SLOW_FSYNCS = 0.001, 0.03
"""The range of the seconds that an fsync takes on a network disk, on average."""

_LOCAL_ROUND_TRIP = 0.001
"""What the simulation's own network and disks add to the distances."""

SLOWER_WITH_A_MEMBER_DOWN = 4
"""The manual's factor for a timeout. Writes take both phases, and reads may have to finish them."""


@dataclass(frozen=True)
class Writer:
    """One program, with a client of its own. All times are in seconds.

    Attributes:
        distances: to each member, one way.
        work: between the ``get`` and the ``set``, at most; or in a block.
        sleep: after a loss, on average.
        period: after a win, on average.
        calls: one of ``CALLS``.
        reads: how often it reads the key for each ``set``, if it reads first.
        timeout: of each call, in round trips; None: so long that no call may time out.
        wait: for a lock or a permit.
    """

    kind: str
    distances: tuple[float, ...]
    work: float = 0.0
    sleep: float = 0.0
    period: float = 0.0
    calls: str = "direct"
    reads: int = 1
    timeout: float | None = None
    wait: float = math.inf

    @property
    def can_win(self) -> bool:
        """Whether the manual promises that it wins on a busy key.

        If its ``get`` cannot take the turn, it depends on the turn that its lost ``set`` has kept.
        That lasts for ``TURN_TIME``, or for one read. The factor allows for random variation.
        """
        if self.kind in BYSTANDERS:
            return False
        if self.kind not in READS_FIRST or (self.reads == 1 and self.calls != "attempts"):
            return True
        pause = self.sleep + self.reads * 2 * max(self.distances) + self.work
        return 1.1 * pause < TURN_TIME or (self.reads == 1 and not self.sleep + self.work)

    def __str__(self) -> str:
        where = "/".join(dict.fromkeys(f"{1000 * each:.1f}" for each in self.distances))
        times = {"work": self.work, "sleep": self.sleep, "period": self.period}
        extras = [f"{name} {1000 * seconds:.0f} ms" for name, seconds in times.items() if seconds]
        extras += [f"{self.reads} reads"] if self.reads > 1 else []
        extras += [f"a timeout of {self.timeout:.1f} round trips"] if self.timeout else []
        extras += [f"wait={self.wait:g}"] if self.wait < math.inf else []
        return ", ".join([f"{self.kind} at {where} ms", *extras, self.calls])


@dataclass(frozen=True)
class Mix:
    """The programs of one key.

    Attributes:
        spread: by which fraction each distance varies from message to message.
        down: the number of the member that is down, or None.
        regions: where the members stand; None: side by side.
        fsyncs: the average seconds of an fsync, by the number of each member that has a slow disk.
        coordinators: the order in which the members coordinate the key; empty: the seed decides.
        start_together: whether all clients are new, and begin at nearly the same moment.
        has_advised_timeout: whether calls get only the timeout that the manual advises.
        lease: which of the ``LEASES`` the programs use; None: they write.
    """

    writers: tuple[Writer, ...]
    spread: float = 0.02
    down: int | None = None
    regions: Geography | None = None
    fsyncs: Mapping[int, float] = field(default_factory=dict)
    coordinators: tuple[int, ...] = ()
    sickness: Sickness | None = None
    start_together: bool = False
    has_advised_timeout: bool = False
    lease: str | None = None

    def count(self, kind: str) -> int:
        """Return how many programs are of a kind."""
        return sum(each.kind == kind for each in self.writers)

    @property
    def is_healthy(self) -> bool:
        """Whether no member is down or sick."""
        return self.down is None and self.sickness is None

    @property
    def advised_timeout(self) -> float:
        """The manual's timeout, in seconds. It counts the reader that runs beside any writers."""
        return advice.timeout(len(self.writers) + (not self.lease), self._write_round_trip)

    @property
    def advised_first_timeout(self) -> float:
        """The same for a client's first write, which has yet to meet the other writers."""
        return max(self.advised_timeout, advice.first_timeout(self._write_round_trip))

    @property
    def _write_round_trip(self) -> float:
        # A write waits for the slowest of several fsyncs, which takes twice their mean.
        return self.round_trip + max(self.fsyncs.values(), default=0.0)

    @property
    def ttl(self) -> float:
        """The manual's TTL, in seconds."""
        if self.lease == "keep":
            return advice.ttl(self.round_trip, keepers=len(self.writers))
        kind, triers = self.sickness and self.sickness.kind, self.count("trier")
        is_disturbed = (kind == "frozen" and triers >= advice.MANY_TRIERS) or (
            kind == "some" and triers > 0
        )
        ttl = advice.ttl(self.round_trip, is_contended=len(self.writers) > 1)
        return max(ttl, advice.disturbed_ttl(self.round_trip)) if is_disturbed else ttl

    @property
    def members(self) -> int:
        """How many members the cluster has."""
        return len(self.writers[0].distances)

    @property
    def round_trip(self) -> float:
        """The longest time that a member takes to answer a writer's Accept, in seconds."""
        farthest = max(max(each.distances) for each in self.writers)
        return 2 * farthest + max(self.fsyncs.values(), default=0.0) + _LOCAL_ROUND_TRIP

    @property
    def lap(self) -> float:
        """The seconds that it takes to serve each writer once. A near one may use a whole slice.

        The work of a bystander does not count, because nobody should wait for it.
        """
        fsync = max(self.fsyncs.values(), default=0.0)  # a part of the round trip of each write
        lap = sum(
            max(
                2 * each.reads * max(each.distances) + fsync + each.can_win * each.work,
                MAX_TURN_SLICE,
            )
            for each in self.writers
        )
        return lap if self.is_healthy else SLOWER_WITH_A_MEMBER_DOWN * lap

    def __str__(self) -> str:
        kinds = ", ".join(f"{self.count(kind)} {kind}s" for kind in CONTENDERS)
        parts = [
            f"{self.lease} with {kinds}" if self.lease else f"{len(self.writers)} writers",
            self.lease and f"ttl={self.ttl:.1f}",
            self.has_advised_timeout and f"timeout={self.advised_timeout:.2f}",
            self.start_together and "starting together",
            f"{self.members} members{' in regions' * bool(self.regions)}",
            self.coordinators and f"coordinators {self.coordinators}",
            self.down is not None and f"member {self.down} is down",
            self.fsyncs and f"{len(self.fsyncs)} with a slow disk",
            self.sickness,
            f"a lap of {1000 * self.lap:.0f} ms",
        ]
        return ", ".join(map(str, filter(None, parts)))
