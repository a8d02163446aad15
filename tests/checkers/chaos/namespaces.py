"""Sends some calls of a workload through a client with a namespace.

With the namespace "g.", a call for "g.gaps" becomes one for "gaps", and "g." is put back before
each key that it returns. So the history has full keys, and is checked together with the calls
that other clients make for the same keys without a namespace.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any, cast

from paxoskv import KV, Compacted, Entry, Unavailable, VersionTaken
from paxoskv.paxos.messages import Proposal

READS = {"get", "latest", "history"}
CALLS = READS | {"set", "propose", "put", "create", "update", "delete", "compact"}
PREFIXES = {"scan", "watch_prefix", "compact"}
ITERATORS = {"scan", "watch", "watch_prefix"}


def through_namespace(whole: KV, namespaced: KV, namespace: str) -> KV:
    """Return a client that uses ``namespaced`` for the keys in its namespace, else ``whole``."""
    return cast("KV", _Router(whole, namespaced, namespace))


class _Router:
    def __init__(self, whole: KV, namespaced: KV, namespace: str) -> None:
        self._whole = whole
        self._namespaced = namespaced
        self._namespace = namespace

    def __getattr__(self, name: str) -> Any:
        def call(key: str, *args: Any, **kwargs: Any) -> Any:
            short = key.removeprefix(self._namespace)
            is_inside = short != key and (short or name in PREFIXES)
            if not is_inside or kwargs.get("after"):
                return getattr(self._whole, name)(key, *args, **kwargs)
            result = getattr(self._namespaced, name)(short, *args, **kwargs)
            return (
                _Entries(result, self._result) if name in ITERATORS else self._result(result, name)
            )

        return call if name in CALLS | ITERATORS else getattr(self._whole, name)

    async def settle(self, error: Unavailable) -> bool:
        """Let the client without a namespace settle a write, by its original error.

        But a set goes to the client that has made it, which alone knows of its repeats.
        """
        original = getattr(error, "original", error)
        try:
            if getattr(error, "setter", None) is self._namespaced:
                return await self._result(self._namespaced.settle(original))
            return await self._whole.settle(original)
        except Unavailable:
            raise error from None

    async def _result(self, call: Awaitable[Any], name: str = "") -> Any:
        try:
            return self._in_full(await call)
        except VersionTaken as error:
            raise VersionTaken(self._in_full(error.entry), self._in_full(error.latest)) from None
        except Compacted as error:
            raise Compacted(self._in_full(error.latest)) from None
        except Unavailable as error:
            # A later client without a router may settle this error, by its full key.
            plain = error.proposal and Proposal(*error.proposal)
            full = Unavailable(error.reason, self._in_full(error.maybe), plain)
            vars(full)["original"] = error
            if name in {"set", "delete"}:
                vars(full)["setter"] = self._namespaced
            raise full from None

    def _in_full(self, result: Any) -> Any:
        if isinstance(result, list):
            return [*map(self._in_full, result)]
        if isinstance(result, Entry):
            return replace(result, key=self._namespace + result.key)
        return result


class _Entries(AsyncIterator[Entry]):
    def __init__(self, entries: Any, in_full: Callable[[Any], Awaitable[Entry]]) -> None:
        self._entries = entries
        self._in_full = in_full

    async def __anext__(self) -> Entry:
        return await self._in_full(anext(self._entries))
