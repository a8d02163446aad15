"""paxoskv for asyncio: the same calls.

    async with paxoskv.aio.open_kv(["10.0.0.1:3333", "10.0.0.2:3333", "10.0.0.3:3333"]) as kv:
        await kv.put("foo", 5)
        await kv.get("foo")

All have the arguments, results and errors of those on trio. One client serves them, in a thread of
its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

from outcome import Error, Value

from . import kv as on_trio
from . import local
from ._portal import (
    BlockFailed,
    Call,
    ClientDoor,
    ClusterDoor,
    Door,
    Outcome,
    Portal,
    ReadAhead,
    like,
    stop_acceptor,
)
from .entry import Entry

__all__ = ["KV", "LocalCluster", "open_kv", "open_local_cluster"]

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
DoorT = TypeVar("DoorT")


class _Call(Call[T]):
    """A call that a task of asyncio waits for."""

    def __init__(self, portal: Portal) -> None:
        super().__init__(portal)
        self._block: asyncio.Timeout | None = None  # what it cancels if it ends
        self._loop = asyncio.get_running_loop()
        self._told: asyncio.Queue[Any] = asyncio.Queue()

    def tell(self, message: object) -> None:
        with suppress(RuntimeError):  # the loop is closed, so nobody waits
            self._loop.call_soon_threadsafe(self._arrive, message)

    def _arrive(self, message: object) -> None:
        self._told.put_nowait(message)
        self.guard(self._block)

    def guard(self, block: asyncio.Timeout | None) -> None:
        """Cancel a block as soon as the call has ended.

        No task waits for that: whoever cancels all tasks would end the call before the block.
        """
        self._block = block
        if block is not None and not self._told.empty():
            with suppress(RuntimeError):  # the block has ended
                block.reschedule(0)

    async def hear(self) -> Any:
        """Wait for what the call asks, or for its outcome. A cancellation ends the call as well."""
        try:
            return await self._told.get()
        except BaseException:
            self.cancel()
            raise

    async def result(self) -> T:
        """Wait for the end of the call. What it asks for runs here."""
        while callable(heard := await self.hear()):
            self.run(heard)
        return heard.unwrap()  # type: ignore[no-any-return]


@asynccontextmanager
async def _held(portal: Portal, manager: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
    """Hold a context manager of trio open while an ``async with`` block runs.

    If it fails meanwhile, the block is cancelled, as on trio.
    """
    call = _Call[None](portal)
    call.begin(partial(call.hold, manager))
    opened = await call.hear()
    if isinstance(opened, Error):
        opened.unwrap()

    async def end(answer: Outcome[None]) -> Outcome[None]:
        if portal.out_of_reach():  # for example, in a forked process
            return Value(None)
        call.answer(answer)
        outcome: Outcome[None] = await call.hear()
        return outcome

    try:
        async with asyncio.timeout(None) as limit:
            call.guard(limit)
            yield opened
    except BaseException as error:
        outcome = await end(Error(BlockFailed()))
        if isinstance(outcome, Error):
            if limit.expired() and isinstance(error, TimeoutError):
                raise outcome.error from None
            error.add_note(f"Besides: {outcome.error!r}")
        raise
    (await end(Value(None))).unwrap()


async def _call(
    door: Door[InnerT],
    function: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
    *args: ArgsT.args,
    **kwargs: ArgsT.kwargs,
) -> T:
    """Call a method of what is behind a door, and wait for it."""
    call = _Call[T](door._portal)
    call.begin(partial(function, door._inner, *args, **kwargs))
    return await call.result()


def _awaiting(
    method: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], Coroutine[Any, Any, T]]:
    """Return a method that calls one on trio, and waits for it."""

    @like(method)
    async def call(self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
        return await _call(self, method, *args, **kwargs)

    return call


class _Items(Door[ReadAhead[T]], AsyncIterator[T]):
    """An iterator of trio, for ``async for``. Several tasks may share it."""

    async def __anext__(self) -> T:
        while not self._inner.items:
            await _call(self, ReadAhead.read)
        return self._inner.items.popleft().unwrap()


def _iterating(
    method: Callable[Concatenate[InnerT, ArgsT], AsyncIterator[T]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], AsyncIterator[T]]:
    """Return a method that iterates over what one on trio iterates over."""

    @like(method)
    def call(self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AsyncIterator[T]:
        return _Items(self._portal, ReadAhead(method(self._inner, *args, **kwargs)))

    return call


def _holding(
    method: Callable[Concatenate[InnerT, ArgsT], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], AbstractAsyncContextManager[T]]:
    """Return a method that holds open, for a block, what one on trio does."""

    @like(method)
    def call(
        self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs
    ) -> AbstractAsyncContextManager[T]:
        return _held(self._portal, method(self._inner, *args, **kwargs))

    return call


def _opening(
    function: Callable[ArgsT, AbstractAsyncContextManager[InnerT]],
    door: Callable[[Portal, InnerT], DoorT],
) -> Callable[ArgsT, AbstractAsyncContextManager[DoorT]]:
    """Return a function that opens what one on trio opens, in a portal of its own."""

    @asynccontextmanager
    async def opened(manager: AbstractAsyncContextManager[InnerT]) -> AsyncIterator[DoorT]:
        with Portal() as portal:
            async with _held(portal, manager) as inner:
                yield door(portal, inner)

    @like(function)
    def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AbstractAsyncContextManager[DoorT]:
        return opened(function(*args, **kwargs))

    return call


class KV(ClientDoor):
    """A client of one cluster, for any number of tasks. :func:`open_kv` makes it.

    See :class:`paxoskv.KV`. Any task may be cancelled at any time, which cancels its call.
    """

    set = _awaiting(on_trio.KV.set)
    propose = _awaiting(on_trio.KV.propose)
    get = _awaiting(on_trio.KV.get)
    latest = _awaiting(on_trio.KV.latest)
    put = _awaiting(on_trio.KV.put)
    delete = _awaiting(on_trio.KV.delete)
    settle = _awaiting(on_trio.KV.settle)
    history = _awaiting(on_trio.KV.history)
    members = _awaiting(on_trio.KV.members)
    change_members = _awaiting(on_trio.KV.change_members)
    scan = _iterating(on_trio.KV.scan)
    watch = _iterating(on_trio.KV.watch)
    watch_prefix = _iterating(on_trio.KV.watch_prefix)
    keep = _holding(on_trio.KV.keep)
    lock = _holding(on_trio.KV.lock)

    @like(on_trio.KV.update)
    async def update(  # noqa: D102
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        ttl: float | None = None,
        renew: bool = True,
    ) -> Entry:
        compute = on_trio.computing(function, ttl=ttl, renew=renew)
        call = _Call[Entry](self._portal)
        call.begin(partial(on_trio.update, self._inner, key, call.elsewhere(compute)))
        return await call.result()


class LocalCluster(ClusterDoor):
    """Acceptors in this process. :func:`open_local_cluster` makes them.

    See :class:`paxoskv.LocalCluster`.
    """

    start = _awaiting(local.LocalCluster.start)
    stop = _awaiting(stop_acceptor)


open_kv = _opening(on_trio.open_kv, KV)
open_local_cluster = _opening(local.open_local_cluster, LocalCluster)
