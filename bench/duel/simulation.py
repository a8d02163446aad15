"""``--simulate``: a duel on the simulated network of :mod:`.network`."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from random import Random
from typing import Final, TypeVar

import trio

from bench.harness.progress import shown
from bench.harness.relay import Link
from paxoskv._base.tasks import background_nursery, map_concurrently

from .network import ACCEPTOR, Network
from .proposer import Job, Tally, compete, create
from .results import DuelError, Plan, Result, summarize
from .slow import MemberLink, Slowdown

_ResultT = TypeVar("_ResultT")

STALL_TIMEOUT: Final = 60.0
"""For how many real seconds simulated time may stand still."""

_SITE: Final[ContextVar[str | None]] = ContextVar("site", default=None)
"""Where the proposer stands that the current task belongs to."""


class _Jittery(MemberLink):
    """A link whose delay is drawn anew for each message, evenly around its mean."""

    def __init__(
        self, delay: float, member: int, slowdown: Slowdown, jitter: float, rng: Random
    ) -> None:
        super().__init__(delay, member, slowdown)
        self._jitter = jitter
        self._rng = rng

    def delay(self) -> float:
        return super().delay() + self._rng.uniform(-self._jitter, self._jitter)


async def simulate(network: Network, main: Callable[[Network], Awaitable[_ResultT]]) -> _ResultT:
    """Run a function in a simulated world. It gets a thread, so that signals are still handled.

    Raises:
        DuelError: simulated time stands still.
    """
    is_wanted = True

    async def while_wanted() -> _ResultT:
        async def watch() -> None:
            while is_wanted:  # noqa: ASYNC110 - another thread sets it
                await trio.sleep(0.01)
            raise DuelError("the simulation was abandoned")

        async with background_nursery() as nursery:
            nursery.start_soon(watch)
            return await main(network)

    async def notice_stall() -> None:
        before = -math.inf
        while network.clock.now > before:
            before = network.clock.now
            await trio.sleep(STALL_TIMEOUT)
        raise DuelError(
            f"simulated time has stood still for {STALL_TIMEOUT:.0f} s. "
            "If the strategy is your own function, does that function return?"
        )

    try:
        async with background_nursery() as nursery:
            nursery.start_soon(notice_stall)
            return await trio.to_thread.run_sync(network.run, while_wanted, abandon_on_cancel=True)
    finally:
        is_wanted = False


async def duel(plan: Plan, strategy: str, count: int) -> Result:
    """Simulate one duel, with the seed of the plan."""
    network, seconds = Network(plan.seed or 0), plan.warm_up(count) + plan.seconds
    async with shown(lambda: f"{network.clock.now:.1f} of about {seconds:.1f} simulated seconds"):
        return await simulate(network, partial(_duel, plan, strategy, count))


async def _duel(plan: Plan, strategy: str, count: int, network: Network) -> Result:
    jitter, offsets = network.rng("jitter"), network.rng("offsets")
    all_ready, ready = trio.Event(), 0
    slowdown = Slowdown(plan.slow_ms / 1e3)

    def new_link(index: int) -> Link:
        delay_ms = plan.delay_ms
        if geography := plan.geography:
            caller = _SITE.get() or geography.members[ACCEPTOR.get() or 0]
            delay_ms = geography.round_trip_ms(caller, geography.members[index]) / 2
        rng = Random(jitter.random())  # noqa: S311 - no secret
        return _Jittery(delay_ms / 1e3, index, slowdown, plan.jitter_ms / 1e3, rng)

    async def start() -> float:
        nonlocal ready
        if (ready := ready + 1) == count:
            all_ready.set()
        await all_ready.wait()
        now = trio.current_time()
        slowdown.since = now + plan.warm_up(count)
        await trio.sleep(offsets.uniform(0, plan.round_trip))  # no two machines are in lockstep
        return now

    async def propose(job: Job) -> Tally:
        _SITE.set(job.site)
        return await compete(job, start, network.rng(job.proposer).random())

    async with network.acceptors(plan.acceptors, new_link, plan.down) as (addresses, direct):
        jobs = plan.jobs(strategy, count, 0, addresses, direct)
        await create(addresses, dict.fromkeys(key for job in jobs for key in job.written))
        await slowdown.choose_coordinator(addresses, plan.down, jobs[0].key)
        tallies = await map_concurrently(propose, jobs)
    return summarize(plan, jobs, tallies, 0.0)
