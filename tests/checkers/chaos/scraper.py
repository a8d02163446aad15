"""A monitor that scrapes the acceptors while faults go on."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

import trio

from tests.member.monitoring.scraping import Page, get

from .keys import LOCK, MARKER
from .machines import Acceptor
from .workload import HOT

INTERVAL = 0.25
TIMEOUT = 1.0
"""Seconds between two scrapes, and for one. An acceptor may be stopped for longer."""

STATUSES = {"/metrics": {200}, "/livez": {200}, "/readyz": {200, 503}}


async def fetch(acceptor: Acceptor, path: str) -> Page | None:
    """Return a page of an acceptor, or None if it does not answer."""
    if address := acceptor.metrics_address:
        with suppress(OSError), trio.move_on_after(TIMEOUT):
            page = await get(address, path)
            return page if page.status else None
    return None


async def scrape(acceptors: Sequence[Acceptor], problems: list[str]) -> NoReturn:
    """Scrape until cancelled. Pages must be well-formed, and never show a key."""
    while True:
        async with trio.open_nursery() as nursery:
            for acceptor in acceptors:
                nursery.start_soon(_scrape_one, acceptor, problems)
        await trio.sleep(INTERVAL)


def _adds_up(samples: dict[str, float]) -> bool:
    """Return whether each request is counted for one client. A blank member counts none."""
    by_client = sum(n for name, n in samples.items() if name.startswith("client_requests_total:"))
    return "ready" in samples and by_client == samples.get("requests_total", 0)


async def _scrape_one(acceptor: Acceptor, problems: list[str]) -> None:
    for path, statuses in STATUSES.items():
        page = await fetch(acceptor, path)
        if page is None:
            return
        is_right = page.status in statuses and (path != "/metrics" or _adds_up(page.samples))
        if not is_right or any(f'"{key}"' in page.text for key in (MARKER, LOCK, *HOT)):
            problem = f"{acceptor.log.stem} answers {path} wrongly, with status {page.status}"
            if problem not in problems:
                problems.append(problem)
