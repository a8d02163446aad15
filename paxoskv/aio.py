"""paxoskv for asyncio: the same calls.

    async with paxoskv.aio.open_kv(["10.0.0.1:3333", "10.0.0.2:3333", "10.0.0.3:3333"]) as kv:
        await kv.put("foo", 5)
        await kv.get("foo")

All have the arguments, results and errors of those on trio. One client serves them, in a thread of
its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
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
        self._told: deque[Any] = deque()
        self._arrived: asyncio.Future[None] | None = None  # what `hear` waits for

    def tell(self, message: object) -> None:
        self._told.append(message)  # not in the loop, where Ctrl-C could drop it
        with suppress(RuntimeError):  # the loop is closed, so nobody waits
            self._loop.call_soon_threadsafe(self._arrive)

    def _arrive(self) -> None:
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)
        self.guard(self._block)

    def guard(self, block: asyncio.Timeout | None) -> None:
        """Cancel a block as soon as the call has ended.

        No task waits for that: whoever cancels all tasks would end the call before the block.
        """
        self._block = block
        if block is not None and self._told:
            with suppress(RuntimeError):  # the block has ended
                block.reschedule(0)

    async def hear(self) -> Any:
        """Wait for what the call asks, or for its outcome."""
        if self._told:
            await asyncio.sleep(0)  # every call lets other tasks run
        while not self._told:
            self._arrived = self._loop.create_future()
            await self._arrived
        return self._told.popleft()

    async def wait_for(self, function: Callable[[], Awaitable[T]]) -> T:
        """Call a function, and wait for its end. What it asks for runs here."""
        try:
            self.begin(function)
            while callable(heard := await self.hear()):
                self.run(heard)
        except BaseException:  # a cancellation, or Ctrl-C
            self.cancel()
            raise
        return heard.unwrap()  # type: ignore[no-any-return]


@asynccontextmanager
async def _held(portal: Portal, manager: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
    """Hold a context manager of trio open while an ``async with`` block runs.

    If it fails meanwhile, the block is cancelled, as on trio.
    """
    call = _Call[None](portal)

    async def end(answer: Outcome[None]) -> Outcome[None]:
        if portal.out_of_reach():  # for example, in a forked process
            call.cancel()
            return Value(None)
        call.answer(answer)
        outcome: Outcome[None] = await call.hear()
        return outcome

    try:
        call.begin(partial(call.hold, manager))
        opened = await call.hear()
        if isinstance(opened, Error):
            opened.unwrap()
        limit = asyncio.timeout(None)
        try:
            async with limit:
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
    except BaseException:  # a cancellation or Ctrl-C may have come before the block, or after it
        call.cancel()
        raise


async def _call(
    door: Door[InnerT],
    function: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
    *args: ArgsT.args,
    **kwargs: ArgsT.kwargs,
) -> T:
    """Call a method of what is behind a door, and wait for it."""
    call = _Call[T](door._portal)
    return await call.wait_for(partial(function, door._inner, *args, **kwargs))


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
        portal = Portal()
        try:
            with portal:
                async with _held(portal, manager) as inner:
                    yield door(portal, inner)
        finally:
            portal.end()  # Ctrl-C may have cut its `__exit__` short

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
        update = partial(on_trio.update, self._inner, key, call.elsewhere(compute))
        return await call.wait_for(update)


class LocalCluster(ClusterDoor):
    """Acceptors in this process. :func:`open_local_cluster` makes them.

    See :class:`paxoskv.LocalCluster`.
    """

    start = _awaiting(local.LocalCluster.start)
    stop = _awaiting(stop_acceptor)


open_kv = _opening(on_trio.open_kv, KV)
open_local_cluster = _opening(local.open_local_cluster, LocalCluster)
