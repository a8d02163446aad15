"""The caller of the scans. Both systems run this code, through a :class:`Store`.

Nothing here depends on an event loop: paxoskv runs it on trio, and etcd on asyncio.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Iterable
from random import Random
from typing import Final, Protocol

from .load import Load

STORED: Final = 10_000
"""How many keys there are to scan."""

PREFIX: Final = "stored/"
"""The prefix of those keys."""

LIMIT: Final = 10
"""How many keys ``scan-limit-10-disk`` asks for."""

KEYS_PER_SAMPLE: Final = 250
"""A scan of all keys records a sample after so many keys: a run may have time for few scans."""


class Store(Protocol):
    """A connected client."""

    async def fill(self, values: Iterable[tuple[str, bytes]]) -> None:
        """Put values as fast as possible, and leave none of them in this client's cache."""

    async def page(self, after: int) -> int:
        """Read up to ``LIMIT`` stored keys after the one with this number. Return how many."""

    async def scan(self, seen: Callable[[], None]) -> None:
        """Read all stored keys, and call ``seen`` for each."""


def stored(number: int) -> str:
    """Return the stored key with a number."""
    return f"{PREFIX}{number:07}"


class Caller:
    """The one caller of a client process. A call that fails ends the process, and so the run.

    Attributes:
        samples: as :func:`.load.write_samples` takes them.
    """

    def __init__(self, store: Store, load: Load) -> None:
        self.samples = array("d")
        self._store = store
        self._load = load
        self._rng = Random(load.name)  # noqa: S311 - no secret

    async def prepare(self) -> None:
        """Connect, and write each stored key twice, unless an earlier load has done so."""
        if not await self._store.page(STORED - 2):
            for _ in range(2):
                await self._store.fill((stored(number), self._value()) for number in range(STORED))

    async def work(self) -> None:
        """Make the calls, for the time of the load.

        Raises:
            RuntimeError: a scan lacks keys.
        """
        call = self._scan if self._load.operation == "scan-10k-disk" else self._page
        end = time.time() + self._load.seconds
        while time.time() < end:
            await call()

    def _value(self) -> bytes:
        return self._rng.randbytes(self._load.size)

    def _sample(self, began: float) -> None:
        now = time.time()
        self.samples.extend((now, now - began, 0))

    async def _page(self) -> None:
        began = time.time()
        if (found := await self._store.page(self._rng.randrange(STORED - LIMIT))) != LIMIT:
            raise RuntimeError(f"a scan for {LIMIT} keys has found {found}")
        self._sample(began)

    async def _scan(self) -> None:
        began, found = time.time(), 0

        def seen() -> None:
            nonlocal found
            found += 1
            if found % KEYS_PER_SAMPLE == 0:
                self._sample(began)

        await self._store.scan(seen)
        if found != STORED:
            raise RuntimeError(f"a scan of {STORED} keys has found {found}")
