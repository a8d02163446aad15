"""The tasks of a client that acquire, renew and clean up: one *agent* for each key in use.

Callers never write. They change the state of their acquisition and wake the agent, which makes the
key agree with the states of all its acquisitions, in one compare-and-set. So there is one clean-up,
whatever ended an acquisition, and it is retried until it is done or the client closes.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from copy import copy
from typing import Any, Final, Generic, TypeVar

import trio

from ..client.client import NOTHING, Client, Computed
from ..errors import PaxosKVError, Unavailable
from ..paxos.messages import NO_TOP
from ..paxos.operation import Known
from ..tasks import background_nursery
from ._acquisition import Acquisition, State

CLOSE_PATIENCE: Final = 2.0
"""How many seconds a client that closes waits for blocks to end, and for their clean-up."""

RETRY_PAUSE: Final = 0.05
"""How many seconds an agent pauses after a call has failed."""

AcquisitionT = TypeVar("AcquisitionT", bound=Acquisition)


def version_of(known: Known | None) -> int:
    """Return the number of a version; ``NO_TOP`` if there is none."""
    return NO_TOP if known is None else known[0]


def value_of(known: Known | None) -> bytes | None:
    """Return the encoded value of a version; None for a tombstone, or if there is no version."""
    return None if known is None else known[3]


class Agent(ABC, Generic[AcquisitionT]):
    """Does the I/O for the acquisitions of one key, as long as there are any.

    Args:
        client: the client.
        name: what error messages call its writes.
        key: the key.

    Attributes:
        acquisitions: in the order of their arrival. They stay until they are cleaned up.
        done: is set when none is left. Then the agent takes no more.
    """

    def __init__(self, client: Client, name: str, key: str) -> None:
        self.acquisitions: dict[AcquisitionT, None] = {}
        self.done = trio.Event()
        self._client = client
        self._name = name
        self._key = key
        self._lifetime = trio.CancelScope()
        self._idle = trio.CancelScope()
        self._proposed = NO_TOP  # the highest version for which it has proposed
        # What the latest proposal was computed from, whom it cleans up, and whom it frees.
        self._basis: Known | None = None
        self._ending: list[AcquisitionT] = []
        self._freeing: list[AcquisitionT] = []

    # --- what locks and kept values do in their own ways -------------------------------------

    @abstractmethod
    def _has_work(self) -> bool:
        """Return whether the key must be written or read, though no acquisition has ended."""

    @abstractmethod
    def _next_value(self, value: bytes | None) -> Computed:
        """Return what shall follow an encoded value, without ``_ending``; and set ``_freeing``."""

    @abstractmethod
    def _conclude(self, latest: Known | None, asked: list[AcquisitionT]) -> None:
        """Tell the acquisitions what has come of the last :meth:`_next_value`.

        Args:
            latest: what was written; ``_basis``, if there was nothing to write.
            asked: those that waited already when the call began.
        """

    async def _wait_for_news(self) -> None:
        """Wait until another client may have made work."""
        await trio.sleep_forever()

    # --- for acquisitions --------------------------------------------------------------------

    def add(self, acquisition: AcquisitionT) -> None:
        """Begin to work for an acquisition."""
        self.acquisitions[acquisition] = None
        self.wake()

    def withdraw(self, acquisition: AcquisitionT) -> None:
        """Clean up after an acquisition that has ended."""
        if acquisition.proposed:
            self.wake()
        else:
            self._remove(acquisition)

    def wake(self) -> None:
        """Look for work."""
        self._idle.cancel()

    def stop(self) -> None:
        """Write nothing more."""
        self._lifetime.cancel()

    def _remove(self, acquisition: AcquisitionT, *, taken_away: bool = False) -> None:
        self.acquisitions.pop(acquisition, None)
        acquisition.finish(taken_away=taken_away)
        if not self.acquisitions:
            self.done.set()
            self.stop()

    def _in_state(self, state: State) -> list[AcquisitionT]:
        return [each for each in self.acquisitions if each.state is state]

    # --- the task ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Work until no acquisition is left."""
        failed = False
        with self._lifetime:
            while not self._lifetime.cancel_called:
                asked = self._in_state(State.WAITING)
                deadline = trio.current_time() + self._client.timeout
                try:
                    await self._step(asked, failed=failed)
                    failed = False
                except (PaxosKVError, trio.ClosedResourceError) as error:
                    failed = True
                    self._report(error, asked, timed_out=trio.current_time() >= deadline)
                    await trio.sleep(RETRY_PAUSE)

    async def _step(self, asked: list[AcquisitionT], *, failed: bool) -> None:
        if failed:
            # Propose nothing until a quorum answers, or an outage would pile up clean-ups.
            await self._client.get(self._key)
        elif self._in_state(State.ENDED) or self._has_work():
            await self._write(asked)
        else:
            with trio.CancelScope() as self._idle:
                await self._wait_for_news()

    def _report(self, error: Exception, asked: list[AcquisitionT], *, timed_out: bool) -> None:
        """End the waits for which a call has failed. Holders go on while their lease lasts."""
        if isinstance(error, Unavailable):
            if error.maybe is not None and not timed_out:
                return  # other writers have overtaken it, so the cluster works
            error = Unavailable(error.args[0])  # the caller has nothing to settle
        for each in asked:
            each.fail(copy(error))

    async def _write(self, asked: list[AcquisitionT]) -> None:
        try:
            written = await self._client.append(self._name, self._key, self._compute)
        except Unavailable as error:
            if error.maybe is not None:
                self._note_freed()
            raise
        self._note_freed()
        self._conclude(written or self._basis, asked)
        if self._freeing and value_of(written) is not None:
            # Others wait to hear of this, and the process may end as soon as its release returns.
            self._client.rounds.flush_commits()
        for each in self._ending:
            self._remove(each, taken_away=not each.freed)

    def _note_freed(self) -> None:
        for each in self._freeing:
            each.freed = True

    def _compute(self, latest: Known | None) -> Computed:
        self._basis, self._ending = latest, self._in_state(State.ENDED)
        value = self._next_value(value_of(latest))
        if value is NOTHING and self._is_in_doubt(latest):
            value = value_of(latest)  # fill the version, so that the old proposal cannot win later
        if value is not NOTHING:
            self._proposed = max(self._proposed, version_of(latest) + 1)
        return value

    def _is_in_doubt(self, latest: Known | None) -> bool:
        """Return whether a proposal of a call that has failed may still be chosen."""
        return version_of(latest) < self._proposed


class Holdings:
    """The agents of one client.

    Attributes:
        client: the client.
        nursery: where the agents run.
    """

    def __init__(self, client: Client, nursery: trio.Nursery) -> None:
        self.client = client
        self.nursery = nursery
        self._agents: dict[Hashable, Agent[Any]] = {}
        self._used = self._closing = False

    def agent(self, subject: Hashable, new: Callable[[], Agent[Any]]) -> Agent[Any]:
        """Return the agent for a subject. If there is none, start a new one.

        Raises:
            trio.ClosedResourceError, PaxosKVError, RuntimeError: no call can begin.
        """
        self.client.begin()
        if self._closing:
            raise _closed()
        self._used = True
        agent = self._agents.get(subject)
        if agent is None or agent.done.is_set():
            agent = self._agents[subject] = new()
            self.nursery.start_soon(self._run, subject, agent)
        return agent

    @trio.lowlevel.enable_ki_protection
    async def _run(self, subject: Hashable, agent: Agent[Any]) -> None:
        await agent.run()
        if self._agents.get(subject) is agent:
            del self._agents[subject]

    @trio.lowlevel.enable_ki_protection
    async def aclose(self) -> None:
        """Withdraw all waiters, and wait a bounded time for blocks to end, even if cancelled.

        What a block still holds after that is not freed, but expires.
        """
        self._closing = True
        if not self._used:
            return
        try:
            for each in self._acquisitions():
                each.fail(_closed())
            with trio.move_on_after(CLOSE_PATIENCE, shield=True):
                for agent in [*self._agents.values()]:
                    await agent.done.wait()
            with trio.CancelScope(shield=True):
                # The client leaves this out after an error, but the next waiter must hear of it.
                await self.client.rounds.send_commits()
        finally:
            for agent in self._agents.values():
                agent.stop()  # first: a thread may go on in a block that is interrupted
            for each in self._acquisitions():
                each.interrupt()
                each.finish()

    def _acquisitions(self) -> list[Acquisition]:
        return [each for agent in self._agents.values() for each in agent.acquisitions]


@asynccontextmanager
async def open_holdings(client: Client) -> AsyncIterator[Holdings]:
    """Let a client hold locks and values for the time of a block, which lies within its own."""
    async with background_nursery(client.close) as nursery:
        holdings = Holdings(client, nursery)
        try:
            yield holdings
        finally:
            await holdings.aclose()


def _closed() -> trio.ClosedResourceError:
    return trio.ClosedResourceError("this client is closed")
