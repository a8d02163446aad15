"""Clients that write the next version of one key, in the loops that users write around ``set``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from paxoskv import KV, Compacted, Entry, Unavailable, VersionTaken

from .contention import WARM_UP, World


@dataclass
class Duel:
    """What came of :func:`duel`.

    Attributes:
        wins: how many versions each client has written.
        rounds: how many rounds all clients have begun.
        errors: how often a call has raised which error, other than ``VersionTaken``.
        values: each version that a call has reported, with its value.
    """

    wins: list[int]
    rounds: int = 0
    errors: Counter[type[Exception]] = field(default_factory=Counter)
    values: dict[int, Any] = field(default_factory=dict)

    @property
    def fairness(self) -> float:
        """Jain's index of the wins: 1 if all clients have as many."""
        return sum(self.wins) ** 2 / (len(self.wins) * sum(each**2 for each in self.wins))

    def see(self, entry: Entry) -> Entry:
        """Check that all clients see the same value for a version."""
        assert self.values.setdefault(entry.ver, entry.val) == entry.val
        return entry


async def duel(
    world: World,
    loops: Sequence[str],
    distances: Sequence[float],
    seconds: float,
    *,
    exclusive: bool = True,
    **options: Any,
) -> Duel:
    """Let a client at each distance run a loop.

    Args:
        loops: for each client, "update"; or what its sets continue from: "get", or the "entry" or
            "latest" of an error.
        options: for ``open_kv``.
    """
    result, begin = Duel([0] * len(loops)), trio.current_time() + 2 * WARM_UP

    async def attempt(kv: KV, number: int, seen: Entry) -> Entry:
        loop = loops[number]
        try:
            if loop == "update":
                seen = await kv.update("foo", lambda _: number)
            else:
                seen = await kv.get("foo") if loop == "get" else seen
                seen = await kv.set("foo", seen.ver + 1, number, exclusive=exclusive)
        except VersionTaken as error:
            result.see(error.entry)
            return error.latest if loop == "latest" else error.entry
        except (Compacted, Unavailable) as error:
            result.errors[type(error)] += 1
            return getattr(error, "latest", seen)
        result.wins[number] += 1
        return seen

    async def compete(number: int) -> None:
        async with world.client(f"c{number}", distances[number], **options) as kv:
            for _ in range(3):
                seen = await kv.get("foo")
            await trio.sleep_until(begin)
            result.rounds -= kv.rounds
            with trio.move_on_at(begin + seconds):
                while True:
                    seen = result.see(await attempt(kv, number, seen))
            result.rounds += kv.rounds

    await trio.sleep(WARM_UP)
    async with world.client("founder", 0) as kv:
        await kv.put("foo", None)
    async with trio.open_nursery() as nursery:
        for number in range(len(loops)):
            nursery.start_soon(compete, number)
    return result
