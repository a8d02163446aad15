"""What the ``lock`` and ``keep`` of ``sync`` and ``aio`` share. The work is done in ``locks``."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

import trio

from ._forks import Process, this_process
from ._portal import Portal
from ._proxies import ClientProxy
from .errors import LeaseLost
from .kv import KV
from .locks import Acquisition, Block, Held, Statement, Uses, check_not_nested, uses_around

HoldT = TypeVar("HoldT", bound="Hold")

Who: TypeAlias = tuple[Process, object]
"""A thread or a task, and its process: a forked child is in none of its parent's blocks."""

_UNOPENED: Final = KV(cast("Any", None), cast("Any", None))  # checks arguments, and does no more

_holds: Final[set[Hold]] = set()  # that this process has acquired and not ended


class Hold:
    """One use of a lock or a kept value by a thread or an asyncio task.

    Attributes:
        interrupted: whether its block must stop: it is lost, or the client closes.
        ended: whether its wait or its block has ended.
    """

    def __init__(
        self, client: ClientProxy, portal: Portal[KV], acquisition: Acquisition, who: Who
    ) -> None:
        self.portal = portal
        self.acquisition = acquisition
        self.who = who
        self.interrupted = self.ended = False
        self._client: ClientProxy | None = client  # which is closed if nothing refers to it
        self._held: Held | None = None
        acquisition.on_interrupt = self.interrupt

    # --- for the caller ------------------------------------------------------------------

    def error(self) -> Exception | None:
        """Return why its block must stop; None: it may go on."""
        if self.acquisition.lost:
            return LeaseLost(str(self.acquisition))
        return trio.ClosedResourceError("this client is closed") if self.interrupted else None

    def check(self) -> None:
        """Raise :meth:`error`, if there is one."""
        if error := self.error():
            raise error from None

    def report(self, raised: BaseException | None) -> None:
        """Raise :meth:`error` at the end of the block, or add it to what the block has raised."""
        if raised is None:
            self.check()
        elif (error := self.error()) and repr(error) != repr(raised):
            raised.add_note(f"Besides: {error!r}")

    def end(self) -> None:
        """End the wait or the block. The client cleans up. This may be repeated, in any thread."""
        self.ended = True
        self.portal.post(self._abandon)
        self._client = None

    # --- for the thread of the portal ----------------------------------------------------

    async def acquire(self, _: KV) -> Held:
        """Wait until it is held."""
        held = self._held = await self.acquisition.acquire()
        if not self.ended:
            _holds.add(self)
        return held

    async def release(self, _: KV) -> None:
        """Wait a bounded time for the clean-up after :meth:`end`."""
        await self.acquisition.release()

    def interrupt(self) -> None:
        """Stop the block, as far as that is possible."""
        self.interrupted = True

    def _abandon(self) -> None:
        _holds.discard(self)
        if self.portal.running:
            self.acquisition.abandon()
        else:
            self._disown()

    def _disown(self) -> None:
        if self._held is not None:
            self._held._until = -math.inf


def _disown_all() -> None:
    """Let a child rely on nothing that its parent holds, who may free it at any time."""
    while _holds:
        _holds.pop()._disown()


os.register_at_fork(after_in_child=_disown_all)


def holds_around(who: Callable[[], Who]) -> list[Any]:
    """Return the holds of the blocks that the caller is in, from the outside in."""
    holds = []
    for use in uses_around(who()) if _holds else ():  # every call asks, and `who` is a system call
        if use.state.ended:  # Ctrl-C has cut its exit short
            use.running = False
        else:
            holds.append(use.state)
    return holds


class BlockProxy(Generic[HoldT]):
    """Stands for a :class:`Block`, in whichever process uses it.

    Args:
        client: the client.
        new: makes the block on trio.
    """

    _hold: type[HoldT]

    def __init__(self, client: ClientProxy, new: Callable[[KV], Block]) -> None:
        self._client = client
        self._new = new
        self._shared: dict[Process, Uses[HoldT]] = {}
        self._explicit: list[HoldT] = []  # entered without a statement, and may still run
        # A decorator in a module must not connect at the import.
        inner = client._portal.inner or _UNOPENED
        self._block = inner, new(inner)

    def _begin(self, who: Who, statement: Statement | None) -> tuple[HoldT, Uses[HoldT]]:
        """Return a new hold, and where its entry is to be recorded.

        Raises:
            RuntimeError: it would wait for ever for a lock that the caller holds.
        """
        portal = self._client._portal
        inner, block = self._block
        if inner is not portal.opened():
            _, block = self._block = portal.opened(), self._new(portal.opened())
        hold = self._hold(self._client, portal, block.acquisition(), who)
        if holds_around(lambda: who):
            check_not_nested(hold.acquisition, who)
        if statement is not None and statement.frame is not None:
            statement.on_skip = hold.end
            return hold, self._shared_uses()
        for each in self._explicit.copy():
            if each.ended:
                with suppress(ValueError):  # another thread was first
                    self._explicit.remove(each)
        self._explicit.append(hold)
        return hold, self._shared_uses()

    def _leave(self, who: Who, statement: Statement | None) -> HoldT | None:
        """End a block, and return its hold; None: it was entered before a fork."""
        hold = self._inherited(who, statement)
        if hold is None:
            own, freed = self._shared_uses().leave(who, statement)
            hold = own.state
            for use in freed:
                use.state.end()
        else:
            hold.end()
        if statement is not None:
            statement.done()
        return None if hold.portal.inherited else hold

    def _inherited(self, who: Who, statement: Statement | None) -> HoldT | None:
        """Return the hold that an exit ends, if that is one of the parent process."""
        holds: list[HoldT]
        if statement is not None and statement.use is not None:
            holds = [statement.use.state]
        else:
            running = [each for each in self._explicit.copy() if not each.ended]
            holds = [each for each in running if each.who[1] == who[1]] or running
        return holds[-1] if holds and holds[-1].portal.inherited else None

    def _shared_uses(self) -> Uses[HoldT]:
        return self._shared.setdefault(this_process(), Uses())
