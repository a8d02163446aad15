"""The callers of the ordinary calls. Every system runs this code, through a :class:`Store`.

Nothing here depends on an event loop: paxoskv runs it on trio, and etcd on asyncio.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import count
from random import Random
from typing import Final, Protocol

from .load import FROM_DISK, READING, Load

STORED: Final = 10_000
"""How many keys there are to scan."""

PREFIX: Final = "stored/"
"""The prefix of those keys."""

LIMIT: Final = 10
"""How many keys ``scan-limit-10`` asks for."""

KEYS_PER_SAMPLE: Final = 250
"""A scan of all keys records a sample after so many keys: a run may have time for few scans."""

SHARED: Final = 100
"""How many keys the callers of ``put-shared`` share."""

MANY: Final = 100
"""How many keys ``get-many-100`` reads at once."""

DOCUMENT: Final[dict[str, object]] = {
    f"s{n}": {
        "name": f"service-{n}",
        "port": 8000 + n,
        "tags": ["a", "blue"],
        "limits": {"cpu": 0.5, "on": True},
    }
    for n in range(140)
}
"""What ``put-dict`` writes, together with a serial number."""

WRITE_INTERVAL: Final = 0.125
"""Seconds between the writes of ``watch-1``. A quicker write would carry the commit notice of the
one before, and so make the watch look faster."""


class Store(Protocol):
    """A connected client."""

    async def sleep(self, seconds: float) -> None:
        """Wait, on the client's event loop."""

    async def fill(self, values: Iterable[tuple[str, bytes]]) -> None:
        """Put values as fast as possible, and leave none of them in this client's cache."""

    async def put(self, key: str, value: bytes) -> None:
        """Write a key."""

    async def put_dict(self, key: str, value: dict[str, object]) -> None:
        """Encode a dict, and write it."""

    def uncached(self) -> AbstractAsyncContextManager[Store]:
        """Return a client that has no key in its cache, for an ``async with`` block."""

    async def get_many(self, keys: Sequence[str]) -> int:
        """Read several keys at once. Return how many have a value."""

    async def create(self, key: str, value: bytes) -> None:
        """Write a key by compare-and-set. It must not exist."""

    async def page(self, after: int) -> int:
        """Read up to ``LIMIT`` stored keys after the one with this number. Return how many."""

    async def scan(self, seen: Callable[[], None]) -> None:
        """Read all stored keys, and call ``seen`` for each."""

    async def watch(self, key: str, seen: Callable[[bytes], bool]) -> None:
        """Pass each new value of a key to ``seen``, until that returns False."""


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
        """Connect, and write what the calls expect, unless an earlier load has done so."""
        is_filled = await self._store.page(STORED - 2)
        if self._load.operation in READING and not is_filled:
            for _ in range(2 if self._load.operation in FROM_DISK else 1):
                await self._store.fill((stored(number), self._value()) for number in range(STORED))
        if self._load.operation == "put-shared":  # now all are cached, and soon stale
            for number in self._rng.sample(range(SHARED), SHARED):
                await self._store.put(f"shared/{number}", self._value())

    async def work(self) -> None:
        """Make the calls, for the time of the load.

        Raises:
            RuntimeError: a scan lacks keys.
        """
        store, name, end = self._store, self._load.name, time.time() + self._load.seconds
        match self._load.operation:
            case "exclusive":
                numbers = count()
                await self._repeat(
                    lambda: store.create(f"{name}/{next(numbers):07}", self._value()), end
                )
            case "put-shared":
                await self._repeat(
                    lambda: store.put(f"shared/{self._rng.randrange(SHARED)}", self._value()), end
                )
            case "put-dict":
                numbers = count()
                await self._repeat(lambda: self._put_dict(next(numbers)), end)
            case "get-many-100":
                while time.time() < end:
                    await self._get_all(end)
            case "scan-limit-10" | "scan-limit-10-disk":
                await self._repeat(self._page, end)
            case "scan-10k" | "scan-10k-disk":
                while time.time() < end:
                    await self._scan()
            case "watch-1":
                key, _, process = name.rpartition("-")
                await (self._publish(key, end) if process == "0" else self._watch(key))
            case other:
                raise ValueError(f"{other} is not an ordinary call")

    def _value(self) -> bytes:
        return self._rng.randbytes(self._load.size)

    def _sample(self, began: float) -> None:
        now = time.time()
        self.samples.extend((now, now - began, 0))

    async def _repeat(self, call: Callable[[], Awaitable[None]], end: float) -> None:
        while (began := time.time()) < end:
            await call()
            self._sample(began)

    async def _put_dict(self, number: int) -> None:
        key = f"{self._load.name}/{number % SHARED}"
        await self._store.put_dict(key, DOCUMENT | {"serial": number})

    async def _get_all(self, end: float) -> None:
        """Read each stored key once, unless the time ends first."""
        async with self._store.uncached() as store:
            for first in range(0, STORED, MANY):
                if (began := time.time()) >= end:
                    return
                found = await store.get_many([stored(first + each) for each in range(MANY)])
                if found != MANY:
                    raise RuntimeError(f"a read of {MANY} keys has found {found}")
                self._sample(began)

    async def _page(self) -> None:
        if (found := await self._store.page(self._rng.randrange(STORED - LIMIT))) != LIMIT:
            raise RuntimeError(f"a scan for {LIMIT} keys has found {found}")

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

    async def _publish(self, key: str, end: float) -> None:
        """Write the time at which each write begins, and at last an empty value."""
        while (began := time.time()) < end:
            await self._store.put(key, f"{began:<{self._load.size}f}".encode())
            await self._store.sleep(max(0.0, began + WRITE_INTERVAL - time.time()))
        await self._store.put(key, b"")

    async def _watch(self, key: str) -> None:
        def seen(value: bytes) -> bool:
            if value:
                self._sample(float(value))
            return bool(value)

        await self._store.watch(key, seen)
