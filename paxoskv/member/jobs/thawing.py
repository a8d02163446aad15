"""Ends a step of a purge whose coordinator is silent, so that the acceptor does not stay frozen.

:mod:`paxoskv.paxos.purging` explains the steps (rule R9).
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Final, NoReturn

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv.client.admin.decisions import Decision, abort
from paxoskv.client.client import Client
from paxoskv.member.acceptor.host import Host

from ._retry import repeat

logger: Final = BackgroundLogger("paxoskv.acceptor.background")

_THAW_INTERVAL: Final = 0.02  # seconds; it doubles with each failure
_ABORT_ROUND_TRIPS: Final = 3  # a read and both phases
_MAX_HEAD_START: Final = 0.1  # seconds; earlier freezes inflate the measured round trip


async def thaw(host: Host, client: Client, rng: Random) -> NoReturn:
    """End each step that has kept the acceptor frozen for too long, until cancelled."""
    attempt = partial(_end_overdue_step, host, client)
    await repeat(attempt, _THAW_INTERVAL, "end a step of a purge", logger, rng)


async def _end_overdue_step(host: Host, client: Client) -> None:
    """Wait until a step of a purge has kept the acceptor frozen for too long, and end it."""
    while True:
        while (frozen := host.frozen) is None or host.membership.is_removed:
            await host.freeze_changed()
        with trio.move_on_after(frozen.millis / 1000) as waiting:
            while host.frozen is not None and host.frozen.step == frozen.step:
                await host.freeze_changed()
        if waiting.cancelled_caught:
            break
    await host.learn((await _abort_step(client, frozen.step)).notices)
    logger.info("has ended a step of a purge whose coordinator was silent")


async def _abort_step(client: Client, step: int) -> Decision:
    """Call :func:`.abort` on the connections of the jobs and, if that is slow, on new ones too.

    The former may be blocked by frames that frozen members hold back. The latter may be impossible,
    as after a change of a firewall, or while DNS is down.
    """
    decisions: list[Decision] = []

    async def attempt(through: Client) -> None:
        decisions.append(await abort(through, step))
        attempts.cancel_scope.cancel()

    async with trio.open_nursery() as attempts:
        attempts.start_soon(attempt, client)
        await trio.sleep(min(_ABORT_ROUND_TRIPS * client.latency.round_trip, _MAX_HEAD_START))
        async with client.open_another() as own:
            await attempt(own)
    return decisions[0]
