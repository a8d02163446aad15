"""A key that exists while a block runs: presence, and service discovery."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ..client.client import NOTHING, Client, Computed
from ..leases import alike, bare, lease_of, leased
from ..paxos.operation import Known
from ..values import decode_value, encode_value
from ._acquisition import Acquisition, State
from ._agent import Agent, Holdings, value_of, version_of
from ._block import Block


def keep(
    holdings: Holdings,
    key: str,
    val: Any,
    ttl: float,
    *,
    restore: bool = False,
    check: Callable[[Any], object] | None = None,
) -> Block:
    """Return what keeps a value for the time of a block; see :meth:`.KV.keep`.

    ``check`` is called with the value that the first write would replace (None: there is none),
    atomically with that write. What it raises is raised in place of the block.
    """
    return Block(partial(Keeper, holdings, Kept(key, encode_value(val), ttl, check), restore))


class Kept(NamedTuple):
    """What is kept, with the value encoded. Blocks of one client that agree in it share a lease."""

    key: str
    value: bytes
    ttl: float
    check: Callable[[Any], object] | None


class Keeper(Acquisition):
    """One acquisition of a kept value."""

    def __init__(self, holdings: Holdings, kept: Kept, restore: bool) -> None:
        super().__init__(holdings, kept, f"the value of {kept.key!r}", restore=restore)
        self._kept = kept

    def _new_agent(self) -> KeepAgent:
        return KeepAgent(self._holdings.client, self._kept)


class KeepAgent(Agent[Keeper]):
    """Writes and renews a value, and deletes it when the last block that keeps it has ended."""

    def __init__(self, client: Client, kept: Kept) -> None:
        super().__init__(client, "keep", kept.key)
        self._kept = kept
        self._own: set[bytes | None] = set()  # what it has proposed that may be the latest value
        # Whom the latest proposal serves, whose value it found replaced, and what the check raised.
        self._leasing: list[Keeper] = []
        self._replaced: list[Keeper] = []
        self._refusal: Exception | None = None

    def _has_work(self) -> bool:
        return any(each.due for each in self.acquisitions)

    def _next_value(self, value: bytes | None) -> Computed:
        new = leased(self._kept.value, self._kept.ttl)
        same = alike(value, new)

        def is_intact(keeper: Keeper) -> bool:
            return same or (value is None and keeper.restore)

        holding, waiting = self._in_state(State.HOLDING), self._in_state(State.WAITING)
        self._refusal = self._check(value) if waiting else None
        self._freeing = [each for each in self._ending if is_intact(each)]
        self._replaced = [each for each in holding if not is_intact(each)]
        self._leasing = [each for each in holding if is_intact(each)]
        self._leasing += waiting if self._refusal is None else []
        if any(each.due for each in self._leasing):
            for each in self._leasing:
                each.proposed = True
            self._own.add(new)
            return new
        self._leasing = []
        # An equal value that another client has written is left for that client to delete.
        needed = any(not each.lost for each in holding)
        return None if not needed and value in self._own else NOTHING

    def _check(self, value: bytes | None) -> Exception | None:
        """Return why a value must not be replaced; None: it may."""
        if self._kept.check is not None and value not in self._own:
            try:
                self._kept.check(None if value is None else decode_value(bare(value)))
            except Exception as error:  # noqa: BLE001 - the caller raises it
                return error
        return None

    def _conclude(self, latest: Known | None, asked: list[Keeper]) -> None:
        self._own &= {value_of(latest)}
        for each in self._replaced:
            each.lose()
        for each in self._leasing:
            lease = lease_of(value_of(latest))
            assert lease is not None
            each.rely(version_of(latest), lease, restored=value_of(self._basis) is None)
        if self._refusal is not None:
            for each in asked:
                each.fail(self._refusal)
