"""Checks who relied on a lock, or on a kept value, and when. All times are those of one clock."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from .history import Event


class Hold(NamedTuple):
    """One block that held something. Each event of a block has these fields, and the last counts.

    Attributes:
        key, token, ttl: what it held.
        who: its process.
        began: when it began.
        seen: when it last ran, and was not cancelled.
        until: until when it was told that it may rely on what it held; its end, if that was sooner.
        false_alarm: whether it ended in time, and ``LeaseLost`` was raised all the same.
    """

    key: str
    began: float
    who: str
    token: int
    ttl: float
    seen: float
    until: float
    false_alarm: bool = False

    @property
    def ended(self) -> float:
        """Until when it relied on what it held."""
        return max(self.seen, self.until)


class Version(NamedTuple):
    """When a version was chosen, and its value: the queue. For a tombstone, nobody."""

    time: float
    queue: Sequence[object]


def holds(events: Iterable[Event]) -> list[Hold]:
    """Return the holds in order, without those that were over before their process noticed them."""
    last = {(each["key"], each["who"], each["began"]): each for each in events}
    found = sorted(Hold(**each) for each in last.values())
    return [each for each in found if each.ended >= each.began]


def check_holds(found: Sequence[Hold]) -> Iterator[str]:
    """Yield what is wrong with what the holders saw."""
    for first, second in pairwise(found):
        if first.key == second.key and second.began < first.ended:
            yield f"two holders: {first} and {second}"
        if first.key == second.key and second.token <= first.token:
            yield f"a token does not grow: {first}, then {second}"


def check_permits(found: Sequence[Hold], name: str, n: int) -> Iterator[str]:
    """Yield the moments at which a semaphore has more than ``n`` holders, whatever their keys."""
    running: list[Hold] = []
    for hold in sorted(found, key=lambda each: each.began):
        if hold.key.startswith(f"{name}/"):
            running = [*(each for each in running if hold.began < each.ended), hold]
            if len(running) > n:
                yield f"too many holders: {running}"


def check_versions(found: Sequence[Hold], keys: Mapping[str, Sequence[Version]]) -> Iterator[str]:
    """Yield what is wrong with all versions of the keys, long after the last holder has gone."""
    for hold in found:
        if (time := freed(hold, keys[hold.key])) < hold.ended:
            yield f"gone while it is relied on: at {time}, {hold}"
    for key, versions in keys.items():
        for (_, old), (_, new) in pairwise(versions):
            stayed = [each for each in old if each in new]
            if new[: len(stayed)] != stayed:
                yield f"somebody jumps the queue: {old}, then {new}"
        if versions and versions[-1].queue:
            yield f"it never expires: version {len(versions) - 1} of {key!r}"


def freed(hold: Hold, versions: Sequence[Version]) -> float:
    """Return when a holder ceased to be the first in the queue."""
    since = versions[hold.token :]
    return next((time for time, queue in since if queue[:1] != since[0].queue[:1]), float("inf"))
