"""paxoskv for asyncio: the same calls.

    async with paxoskv.aio.open_kv(["10.0.0.1:3333", "10.0.0.2:3333", "10.0.0.3:3333"]) as kv:
        await kv.put("foo", 5)
        await kv.get("foo")

    kv = paxoskv.aio.connect("10.0.0.1:3333,10.0.0.2:3333")  # or without a block

All have the arguments, results and errors of those on trio. One client serves them, in a thread of
its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from random import Random
from ssl import SSLContext
from typing import Any, Concatenate, ParamSpec, TypeVar

from outcome import Error, Value

from . import kv as on_trio
from . import local
from ._portal import BlockFailed, Call, Outcome, Portal
from ._proxies import (
    ClientProxy,
    ClusterProxy,
    IteratorProxy,
    Proxy,
    bind,
    cluster_addresses,
    like,
    stop_acceptor,
)
from .entry import Entry
from .limits import DEFAULT_TIMEOUT

__all__ = ["KV", "LocalCluster", "connect", "open_kv", "open_local_cluster"]

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
ProxyT = TypeVar("ProxyT", bound=Proxy[Any])


class _Call(Call[T]):
    """A call that a task of asyncio waits for."""

    def __init__(self, portal: Portal[Any]) -> None:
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
        """Cancel a block as soon as the call has failed.

        No task waits for that: whoever cancels all tasks would end the call before the block.
        """
        self._block = block
        if block is not None and self._told and isinstance(self._told[0], Error):
            with suppress(RuntimeError):  # the block has ended
                block.reschedule(0)

    async def hear(self) -> Any:
        """Wait for what the call asks, or for its outcome."""
        if self._told:
            await asyncio.sleep(0)  # every call lets other tasks run
        while not self._told:
            await self.wait_for_news()
        return self._told.popleft()

    @property
    def has_news(self) -> bool:
        """Whether there is something to :meth:`hear`."""
        return bool(self._told)

    def wait_for_news(self) -> Awaitable[None]:
        """Wait until the call tells something more."""
        self._arrived = self._loop.create_future()
        return self._arrived

    async def wait_for(self, function: Callable[[Any], Awaitable[T]]) -> T:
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
async def _held(portal: Portal[Any], manager: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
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


def _awaiting(
    method: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
) -> Callable[Concatenate[Proxy[InnerT], ArgsT], Coroutine[Any, Any, T]]:
    """Return a method that calls one on trio, and waits for it."""

    @like(method)
    async def call(self: Proxy[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
        return await _Call[T](self._portal).wait_for(lambda inner: method(inner, *args, **kwargs))

    return call


class _Entries(IteratorProxy, AsyncIterator[Entry]):
    """An iterator of trio, for ``async for``. Several tasks may share it."""

    async def __anext__(self) -> Entry:
        source = self._source
        while (entry := self._take(source)) is None:
            await _Call[None](source.portal).wait_for(source.wait)
        return entry


def _iterating(
    method: Callable[Concatenate[on_trio.KV, ArgsT], AsyncIterator[Entry]],
) -> Callable[Concatenate[ClientProxy, ArgsT], AsyncIterator[Entry]]:
    """Return a method that iterates over what one on trio iterates over."""

    @like(method)
    def call(
        self: ClientProxy, /, *args: ArgsT.args, **kwargs: ArgsT.kwargs
    ) -> AsyncIterator[Entry]:
        return _Entries(self, method, *args, **kwargs)

    return call


def _holding(
    method: Callable[Concatenate[InnerT, ArgsT], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[Proxy[InnerT], ArgsT], AbstractAsyncContextManager[T]]:
    """Return a method that holds open, for a block, what one on trio does."""

    @like(method)
    def call(
        self: Proxy[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs
    ) -> AbstractAsyncContextManager[T]:
        return _held(self._portal, method(self._inner, *args, **kwargs))

    return call


@asynccontextmanager
async def _opened(proxy: ProxyT) -> AsyncIterator[ProxyT]:
    """Keep what a proxy stands for open while an ``async with`` block runs.

    If it fails meanwhile, the block is cancelled, as on trio.
    """
    try:
        portal = proxy._portal
        await _Call[None](portal).wait_for(_nothing)
        ended = _Call[None](portal)
        portal.soon(portal.tell_at_end, ended)
        limit = asyncio.timeout(None)
        try:
            async with limit:
                ended.guard(limit)
                yield proxy
        except GeneratorExit:  # its loop may be gone
            raise
        except BaseException as error:
            if failure := await _close(proxy):
                if limit.expired() and isinstance(error, TimeoutError):
                    raise failure from None
                error.add_note(f"Besides: {failure!r}")
            raise
        if failure := await _close(proxy):
            raise failure
    finally:
        proxy._end()  # a cancellation or Ctrl-C may have come before the block, or after it


async def _nothing(_: object) -> None:
    pass


async def _close(proxy: Proxy[Any]) -> Exception | None:
    """Close what a proxy stands for, and return the error that has ended it, if any.

    That takes a bounded time, so a cancellation waits for it: the loop might end otherwise, before
    the blocks that are ending have freed their locks.
    """
    portal = proxy._end()
    if portal is None:
        return None
    ended = _Call[None](portal)
    portal.soon(portal.tell_at_end, ended)
    cancelled = None
    while not ended.has_news:
        try:
            await ended.wait_for_news()
        except asyncio.CancelledError as error:
            cancelled = error
    portal.join()  # it has nothing left to do
    if cancelled is not None:
        raise cancelled
    return portal.failure


class KV(ClientProxy):
    """A client for any number of tasks and loops. :func:`connect` or :func:`open_kv` makes it.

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
    contenders = _awaiting(on_trio.KV.contenders)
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
        update = bind(on_trio.update, key, call.elsewhere(compute))
        return await call.wait_for(update)

    async def aclose(self) -> None:
        """Close the client. This may be repeated, and a cancellation waits for it.

        Its waiters leave the queues of locks, and blocks of :meth:`lock` and :meth:`keep` get 2.5 s
        at most to end. What one still holds then is not freed, but expires. Calls that still wait,
        and all later ones, raise ``trio.ClosedResourceError``.
        """
        await _close(self)


class LocalCluster(ClusterProxy):
    """Acceptors in this process. :func:`open_local_cluster` makes them.

    See :class:`paxoskv.LocalCluster`.
    """

    start = _awaiting(local.LocalCluster.start)
    stop = _awaiting(stop_acceptor)


def connect(
    addresses: str | Iterable[str] | None = None,
    *,
    timeout: float = DEFAULT_TIMEOUT,
    rng: Random | None = None,
    fast: bool = True,
    courtesy: bool = True,
    ssl_context: SSLContext | None = None,
) -> KV:
    """Return a client that needs no block, so that it can live in a module.

    It connects when it is first used, and again in each forked child. It needs no
    running event loop, and serves whichever loop calls it. It is closed by :meth:`KV.aclose`,
    when it is garbage collected, or when the interpreter exits.

    Args:
        addresses: ``HOST:PORT`` of one or more acceptors, in a list or in one string with commas;
            None: those in the environment variable ``PAXOSKV_CLUSTER``.
        timeout: as for :func:`open_kv`.
        rng: as for :func:`open_kv`. A forked child uses a new one.
        fast: as for :func:`open_kv`.
        courtesy: as for :func:`open_kv`.
        ssl_context: as for :func:`open_kv`.

    Raises:
        TypeError, ValueError: as for :func:`open_kv`.
    """
    return KV(
        cluster_addresses(addresses),
        timeout=timeout,
        rng=rng,
        fast=fast,
        courtesy=courtesy,
        ssl_context=ssl_context,
    )


def _opening(
    function: Callable[ArgsT, object], new: Callable[..., ProxyT]
) -> Callable[ArgsT, AbstractAsyncContextManager[ProxyT]]:
    """Return a function like one on trio, that opens a proxy for the time of a block."""

    @like(function)
    def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AbstractAsyncContextManager[ProxyT]:
        return _opened(new(*args, **kwargs))

    return call


open_kv = _opening(on_trio.open_kv, KV)
open_local_cluster = _opening(local.open_local_cluster, LocalCluster)
