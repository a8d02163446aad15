"""One use of a lock or of a kept value, from the request to the end of its clean-up."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

import trio

from .. import leases
from ..errors import LeaseLost, Unavailable
from ..leases import Lease
from ._held import Held

if TYPE_CHECKING:
    from ._agent import Agent, Holdings

RENEWED: Final = 1 / 3
"""After this part of its ttl, a lease is renewed."""

RELEASE_PATIENCE: Final = 2.0
"""How many seconds a caller waits for its clean-up. After that, it goes on in the background."""

MAX_LATE_LEASES: Final = 5
"""How many leases may be over before they are known to be written, until an acquisition fails."""

_MAX_SLEEP: Final = 1.0  # between two looks at the lease clock: a suspend stops trio's clock
_MIN_SLEEP: Final = 1e-6  # so that the clock advances


def renewal_time(lease: Lease) -> float:
    """Return when a lease is due for renewal; minus infinity if another process made it."""
    if lease.until is None:
        return -math.inf
    return lease.until - (leases.RELIABLE - RENEWED) * lease.ttl


class State(Enum):
    """The states of an acquisition, in their order. It may skip ``HOLDING``."""

    NEW = auto()
    WAITING = auto()
    HOLDING = auto()  # its block runs, even if the lease is lost
    ENDED = auto()


class Acquisition(ABC):
    """One use of a lock or of a kept value.

    It may be made in any thread. Its methods are for the client's thread, and for any task there.

    Args:
        holdings: those of the client.
        subject: acquisitions with an equal one share an agent.
        what: what error messages call it.
        restore: whether the block outlasts its lease.

    Attributes:
        on_interrupt: is called in the client's thread, at most once, when the block must stop: the
            lease is lost, or the client closes and will renew it no more. It must not raise.
        scope: is cancelled at that moment. A block on trio runs in it.
        state: how far it has come.
        proposed: whether a write for it may have reached an acceptor, so that it needs a clean-up.
        freed: whether a write of this client has released it, or may have.
    """

    def __init__(
        self, holdings: Holdings, subject: Hashable, what: str, *, restore: bool = False
    ) -> None:
        self.on_interrupt: Callable[[], object] = lambda: None
        self.scope = trio.CancelScope()
        self.state = State.NEW
        self.proposed = self.freed = False
        self.subject = subject
        self.restore = restore
        self._holdings = holdings
        self._what = what
        self._agent: Agent[Any] | None = None
        self._held: Held | None = None
        self._error: Exception | None = None
        self._decided = trio.Event()  # it has `_held` or `_error`
        self._cleaned_up = trio.Event()
        self._alarm = trio.CancelScope()  # cancelling it makes `_watch_clock` look again
        self._renew_at = self._until = -math.inf  # of the latest lease
        self._late_leases = 0
        self._lost = self._interrupted = False  # for good

    def __str__(self) -> str:
        return self._what

    # --- for the caller ------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def acquire(self) -> Held:
        """Wait until it is held. If this raises or is cancelled, there is nothing to release.

        Raises:
            LockTimeout, Unavailable, TypeError: see :meth:`.KV.lock` and :meth:`.KV.keep`.
            trio.ClosedResourceError: the client is closed, or the acquisition was abandoned.
            RuntimeError: this was called before.
        """
        if self._agent is not None:
            raise RuntimeError("an acquisition is acquired once; make a new one")
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.state is State.NEW:
            self._agent = self._holdings.agent(self.subject, self._new_agent)
            self.state = State.WAITING
            self._agent.add(self)
        try:
            await self._wait()
        except BaseException:
            self.abandon()
            await self._wait_for_clean_up()
            raise
        if self._error is not None:
            raise self._error
        assert self._held is not None
        return self._held

    @trio.lowlevel.enable_ki_protection
    async def release(self) -> None:
        """End the block. Wait for the clean-up, even if cancelled, ``RELEASE_PATIENCE`` at most.

        Raises:
            LeaseLost: it was lost before this call.
        """
        self.abandon()
        if not self._lost:
            await self._wait_for_clean_up()
        if self._lost:
            raise LeaseLost(self._what)

    @trio.lowlevel.enable_ki_protection
    def abandon(self) -> None:
        """End the wait or the block. The client cleans up in the background. It may be repeated."""
        if self.state is State.ENDED:
            return
        if self._held is None:
            self._error = self._error or trio.ClosedResourceError(f"{self} is no longer wanted")
            self._decided.set()
        else:
            self._lost = self.lost or self.scope.cancelled_caught
            self._held._until = -math.inf
            self.scope.deadline = math.inf
            self._alarm.cancel()
        self.state = State.ENDED
        if self._agent is not None:
            self._agent.withdraw(self)

    @property
    def lost(self) -> bool:
        """Whether it was lost for good before the end of its block. Any thread may ask."""
        expired = self.state is State.HOLDING and leases.now() >= self._until
        return self._lost or (expired and not self.restore)

    def waits_for_ever_for(self, other: Acquisition) -> bool:
        """Return whether this could not be acquired before the block of another one ends."""
        return False

    @abstractmethod
    def _new_agent(self) -> Agent[Any]:
        """Return an agent for its subject."""

    async def _wait(self) -> None:
        await self._decided.wait()

    async def _wait_for_clean_up(self) -> None:
        if self._agent is not None:
            with trio.move_on_after(RELEASE_PATIENCE, shield=True):
                await self._cleaned_up.wait()

    # --- for the agent -------------------------------------------------------------------

    @property
    def wants_lease(self) -> bool:
        """Whether it has a use for a new lease."""
        return self.state is State.WAITING or (self.state is State.HOLDING and not self.lost)

    @property
    def due(self) -> bool:
        """Whether it needs a new lease now."""
        return self.wants_lease and leases.now() >= self._renew_at

    def rely(self, ver: int, lease: Lease, *, restored: bool = False) -> None:
        """Begin or prolong the block with a lease that was made for it, and is chosen.

        Args:
            ver: the version that has the lease.
            lease: the lease.
            restored: whether the version before was a tombstone.
        """
        assert lease.until is not None
        if not self.wants_lease:  # what was lost once stays lost
            return
        if self._held is None and leases.now() >= lease.until:
            self._late_leases += 1
            if self._late_leases == MAX_LATE_LEASES:
                slow = f"a write takes too long for a ttl of {lease.ttl:g} s"
                self.fail(Unavailable(f"cannot hold {self}: {slow}"))
            return
        self._until = lease.until
        self._renew_at = renewal_time(lease)
        token = self._holdings.client.cluster.token_base + ver
        if self._held is None:
            self._held = Held(self._what, token, lease.until)
            self.state = State.HOLDING
            self._decided.set()
            self._holdings.nursery.start_soon(self._watch_clock)
        elif restored or self._held.lost:
            self._held.token = token
        self._held._until = lease.until
        self._set_deadline()
        self._alarm.cancel()

    def fail(self, error: Exception) -> None:
        """End the wait with an error. If it does not wait, do nothing."""
        if self.state is State.WAITING:
            self._error = error
            self.abandon()

    def lose(self) -> None:
        """Tell the block that it holds nothing any more. If none runs, do nothing."""
        if self.state is State.HOLDING:
            assert self._held is not None
            self._lost = True
            self._held._until = min(self._until, leases.now())
            self.interrupt()

    def interrupt(self) -> None:
        """Tell the block to stop. If none runs, do nothing."""
        if self.state is State.HOLDING and not self._interrupted:
            self._interrupted = True
            self.scope.cancel()
            self.on_interrupt()

    def finish(self, *, taken_away: bool = False) -> None:
        """Take note that the agent does no more for it.

        Args:
            taken_away: whether somebody else had removed what the agent was to release.
        """
        # If it has merely expired during the clean-up, the block has lost nothing.
        relied = self._held is not None and (self.restore or leases.now() < self._until)
        if taken_away and relied:
            self._lost = True
        self._cleaned_up.set()

    # --- the clock -----------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _watch_clock(self) -> None:
        """Ask for renewals, and notice the end of the lease, also while the agent is waiting."""
        assert self._agent is not None
        while self.wants_lease:
            self._set_deadline()
            now = leases.now()
            if now >= self._renew_at:
                self._agent.wake()
            moments = [each for each in (self._renew_at, self._until) if each > now]
            pause = min([_MAX_SLEEP, *[each - now for each in moments]])
            with trio.move_on_after(max(pause, _MIN_SLEEP)) as self._alarm:
                await trio.sleep_forever()
        self.lose()

    def _set_deadline(self) -> None:
        """Let trio cancel the block when the lease ends: no task of ours need run before that."""
        if not self.restore:
            self.scope.deadline = trio.current_time() + self._until - leases.now()
