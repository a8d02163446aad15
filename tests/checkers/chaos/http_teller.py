"""A teller that reaches the bank through the gateways. The simulation runs it too.

It takes the steps of a Python teller, on the same accounts. The status 200 means that a transaction
has taken effect once, and 409 that it never will. After any other result, the outcome is unknown.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections import UserDict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import trio

from paxoskv import Entry, OutcomeLost, Put, Unavailable
from tests.support.gateway_client import Reply

from .bank import ACCOUNTS, Teller
from .http_clients import Send
from .keys import BANK, HTTP

STEPS: Final = {
    "transfer": 3, "fenced": 4, "cheque": 2, "stamp": 1, "audit": 2, "get_many": 2, "get_prefix": 3,
}  # fmt: skip

TASKS: Final = 3

LEADER: Final = f"{HTTP}leader"
"""The lock that fences its writes. It is not the vault, because ``KV.lock`` refuses its value."""


class _Fence(NamedTuple):
    session: str
    token: int


class _Seen(UserDict[str, Entry]):
    """Records which keys a function has asked for, because all of those must be compared."""

    def __init__(self, entries: Mapping[str, Entry]) -> None:
        super().__init__(entries)
        self.asked: dict[str, Entry | None] = {}

    def get(self, key: str) -> Entry | None:
        return self.asked.setdefault(key, self.data.get(key))


def _op(verb: str, key: str, val: object = None, **fields: object) -> dict[str, object]:
    value = b64encode(json.dumps(val).encode()).decode()
    return {"KV": {"Verb": verb, "Key": key, "Value": value, **fields}}


def _entries(pairs: Iterable[dict[str, Any]]) -> dict[str, Entry]:
    """Return the keys that exist. The version of each is its index."""
    found = (Entry(p["Key"], p["ModifyIndex"], b64decode(p["Value"] or "")) for p in pairs)
    return {each.key: each for each in found if each.ver}


@dataclass(frozen=True)
class HttpKV:
    """The calls of ``KV`` that the teller needs, as requests. None is ever repeated."""

    send: Send
    timeout: float

    def with_timeout(self, timeout: float) -> HttpKV:
        return replace(self, timeout=timeout)

    async def request(self, method: str, path: str, body: Any = b"") -> Reply:
        """Return a reply. Raise ``Unavailable`` for 409, and ``OutcomeLost`` for any failure."""
        with trio.move_on_after(self.timeout):
            if reply := await self.send(method, path, body):
                if reply.status == 409:
                    raise Unavailable(reply.body.decode())
                return reply
        raise OutcomeLost(path)

    async def txn(self, *operations: object) -> dict[str, Entry]:
        reply = await self.request("PUT", "txn", operations)
        return _entries(each["KV"] for each in reply.json["Results"] or ())

    async def get_many(self, keys: list[str], prefix: str = "") -> dict[str, Entry]:
        if prefix:
            return _entries((await self.request("GET", f"kv/{prefix}?recurse")).pairs)
        return await self.txn(*(_op("get-or-empty", key) for key in keys if key.startswith(BANK)))

    async def transact(
        self, keys: list[str], function: Callable[[Any], Any], fence: _Fence | None = None
    ) -> dict[str, Entry]:
        """Take a snapshot for an audit. Otherwise get, and then write if nothing has changed."""
        if {*keys} >= {*ACCOUNTS}:
            gets = (_op("get-or-empty", key) for key in keys)
            return await self.txn(*gets, _op("check-not-exists", f"{BANK}unused"))
        writes = function(seen := _Seen(await self.get_many(keys)))
        if seen.asked.keys() - {*keys}:
            return await self.transact([*seen.asked], function, fence)
        operations = [_op("check-session", LEADER, Session=fence.session)] if fence else []
        for key, old in seen.asked.items():
            index = old.ver if old else 0
            # Vault uses no cas. But the checker must know which value each set replaces.
            if isinstance(writes.get(key), Put) and not fence:
                operations.append(_op("cas", key, writes.pop(key).val, Index=index))
            else:
                operations.append(
                    _op("check-index" if old else "check-not-exists", key, Index=index)
                )
        for key, new in writes.items():
            operations.append(
                _op("set", key, new.val) if isinstance(new, Put) else _op("delete", key)
            )
        return await self.txn(*operations)


class HttpTeller(Teller):
    """Its ``kv`` is an :class:`HttpKV`."""

    LOCK = LEADER

    @asynccontextmanager
    async def working(
        self, pause: float, patience: float, rests: Callable[[], bool] = bool
    ) -> AsyncIterator[None]:
        """Take steps during a block. After it, each kind of call must succeed within a time.

        Args:
            rests: returns whether to take no further step before the end of the block.
        """

        async def repeat(step: Callable[[], Any], is_over: Callable[[], bool] = bool) -> None:
            while not is_over():
                with suppress(OutcomeLost, Unavailable):
                    await step()
                await trio.sleep(self.rng.uniform(0, 2 * pause))

        self.steps = STEPS
        async with trio.open_nursery() as leading:
            leading.start_soon(repeat, self._lead)
            async with trio.open_nursery() as nursery:
                for _ in range(TASKS):
                    nursery.start_soon(repeat, self.step, rests)
                yield
                nursery.cancel_scope.cancel()
            self.kv = self.kv.with_timeout(patience)
            with trio.move_on_after(patience) as limit:
                await self.say_goodbye()
            if limit.cancelled_caught:
                self._wrong("the bank does not work again over HTTP")
            leading.cancel_scope.cancel()

    async def _lead(self) -> None:
        """Let a new session hold the lock for some steps, and lose it in one of three ways."""
        (way,) = self.rng.choices(("release", "destroy", "expire"), (5, 5, 1))
        settings = {"LockDelay": "0s"} | ({"TTL": "1s"} if way == "expire" else {})
        session = (await self.kv.request("PUT", "session/create", settings)).json["ID"]
        with suppress(OutcomeLost, Unavailable):
            token = (await self.kv.txn(_op("lock", LEADER, Session=session)))[LEADER].ver
            self._fenced_off(token)
            self._fence = _Fence(session, token)
            await self.make("get_many", self.kv)  # a later write of the last holder contradicts it
            await trio.sleep(self.rng.uniform(0, 40 * self.round_trip))
            if way == "expire":
                return
            if way == "release":
                await self.kv.txn(_op("unlock", LEADER, Session=session))
                self._fenced_off(token + 1)
        while not await self._destroy(session):  # noqa: ASYNC110 - it may hold the lock for ever
            await trio.sleep(self.round_trip)

    async def _destroy(self, session: str) -> bool:
        with suppress(OutcomeLost):
            await self.kv.request("PUT", f"session/destroy/{session}")
            if self._fence and self._fence.session == session:
                self._fenced_off(self._fence.token + 1)
            return True
        return False

    async def _fenced(self, kv: Any, call: str) -> bool | None:
        """Write with the latest session that has held the lock, even if it has lost it."""
        step = self.rng.choice((self._transfer, self._stamp))
        return self._fence and await step(kv, call, self._fence)

    def _end(self, call: str, kind: str, *, is_done: bool) -> None:
        super()._end(call, f"HTTP {kind}", is_done=is_done)
