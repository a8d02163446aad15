"""When members went away and came back during a duel on an existing cluster."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NoReturn

import trio

from bench.harness.progress import say
from paxoskv import KV
from paxoskv._base.tasks import process_ready_io
from paxoskv.paxos.requests import READ

from .results import Absence

PROBE_INTERVAL: Final = 0.1
"""Seconds between two reads from each member, which show whether it answers."""

MAX_SILENCE: Final = 1.0
"""A member is away if its connection is lost, or it has not answered for so many seconds."""


async def watch(kv: KV, key: str, absences: list[Absence]) -> NoReturn:
    """Print and record each absence of a member, in seconds from now. ``key`` is only read."""
    cluster, start = kv._client.cluster, trio.current_time()
    away: dict[object, Absence] = {}
    while True:
        for link in cluster.links.values():
            link.connector.end_backoff()  # or a return would be noticed late
            if not link.waited:
                cluster.ask_once(link, (READ, key, 0))
        await trio.sleep(PROBE_INTERVAL)
        await process_ready_io(3)  # if this process has stalled, the answers are still unread
        for member, link in cluster.links.items():
            now, address = trio.current_time() - start, str(link.addresses[0])
            is_away = not link.up or link.failed or link.waited > MAX_SILENCE
            if is_away and member not in away:
                began = 0.0 if now < 2 * PROBE_INTERVAL else max(now - link.waited, 0.0)
                away[member] = Absence(address, round(began, 1), None)
                absences.append(away[member])
                say(away[member].departure)
            elif not is_away and member in away:
                away.pop(member).came_back_at = round(now, 1)
                say(f"{address} came back at {now:.1f} s")


def merged(seen: Iterable[Absence]) -> tuple[Absence, ...]:
    """Join the overlapping absences of a member that several machines have seen."""
    joined: list[Absence] = []
    for each in sorted(seen, key=lambda each: (each.member, each.went_away_at)):
        if joined and joined[-1].member == each.member and each.went_away_at <= _end(joined[-1]):
            last = joined.pop()
            joined.append(replace(max(last, each, key=_end), went_away_at=last.went_away_at))
        else:
            joined.append(each)
    return tuple(sorted(joined, key=lambda each: each.went_away_at))


def _end(absence: Absence) -> float:
    return absence.came_back_at or math.inf
