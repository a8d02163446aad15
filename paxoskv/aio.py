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
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import wraps
from random import Random
from ssl import SSLContext
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar

import trio
from outcome import Error

from . import kv as on_trio
from . import local
from ._blocks import BlockProxy, Hold, Who
from ._forks import this_process
from ._portal import Call, Portal
from ._proxies import (
    ClientProxy,
    ClusterProxy,
    IteratorProxy,
    Proxy,
    bind,
    cluster_addresses,
    context_from_environment,
    like,
    stop_acceptor,
)
from .entry import Entry
from .errors import LeaseLost
from .limits import DEFAULT_TIMEOUT
from .locks import Held, Statement, check_not_generator, entering_statement, per_statement

__all__ = ["KV", "Block", "LocalCluster", "connect", "open_kv", "open_local_cluster"]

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


def _current_task() -> asyncio.Task[Any] | None:
    """Return the task that calls; None also without a loop, where a block may be collected."""
    with suppress(RuntimeError):
        return asyncio.current_task()
    return None


def _who() -> Who:
    return this_process(), _current_task()


class _Hold(Hold):
    """What the block of a task holds.

    No task waits for its loss: whoever cancels all tasks would end that one before the block.
    """

    _task: asyncio.Task[Any] | None = None
    _cancelling = 0  # how often others had cancelled the task when the block began
    _cancelled = False
    _left = False  # after an exit in doubt, it is held without a block

    def guard(self, task: asyncio.Task[Any] | None) -> None:
        """Cancel a task, whose block begins now, as soon as that must stop."""
        if task is not None:
            self._task, self._cancelling = task, task.cancelling()

    def interrupt(self) -> None:
        super().interrupt()
        if self._task is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._task.get_loop().call_soon_threadsafe(self._cancel, self._task)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if not (self.ended or self._left):
            self._cancelled = task.cancel()

    async def leave(self, raised: BaseException | None) -> None:
        """Wait for the clean-up, and raise what the caller must know."""
        task, self._left = _current_task(), True
        if self._cancelled and task is not None and task is self._task:
            ours_alone = task.uncancel() <= self._cancelling
            if ours_alone and isinstance(raised, asyncio.CancelledError):
                raised = None
        await self.wait_for_clean_up()
        self.report(raised)

    async def wait_for_clean_up(self) -> None:
        """Wait a bounded time for what follows :meth:`end`, where that is possible."""
        with suppress(LeaseLost, trio.ClosedResourceError):  # `error` tells
            if self.ended and _current_task() is not None and not self.portal.out_of_reach():
                await _Call[None](self.portal).wait_for(self.release)


class Block(BlockProxy[_Hold], AbstractAsyncContextManager[Held]):
    """Holds a lock or a value while an ``async with`` block, or a decorated function, runs.

    It may be stored, and shared by tasks and loops. Each use is an acquisition of its own, and
    yields its own :class:`~paxoskv.Held`. Another task may leave a block than the one that has
    entered it.

    If what it holds is lost, the task that has entered it is cancelled. The end of the block raises
    :class:`LeaseLost`, unless the block has an error of its own.
    """

    _hold = _Hold

    async def __aenter__(self) -> Held:
        statement, who = entering_statement(self), _who()
        hold, uses = self._begin(who, statement)
        try:
            held = await _Call[Held](hold.portal).wait_for(hold.acquire)
            hold.guard(_current_task())  # before the check, so that no loss is missed
            hold.check()
            uses.enter(hold.acquisition, who, hold, statement)
        except BaseException as error:
            hold.end()
            if statement is not None:
                statement.done()
            if isinstance(error, asyncio.CancelledError):  # a server may then end without handlers
                await hold.wait_for_clean_up()
            raise
        return held

    @per_statement
    def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        statement: Statement | None = None,
    ) -> Coroutine[Any, Any, None]:
        # This part is no coroutine: a statement drops its exit before it awaits the result.
        hold = self._leave(_who(), statement)
        return _nothing(None) if hold is None else hold.leave(error)

    def __call__(
        self, function: Callable[ArgsT, Awaitable[T]]
    ) -> Callable[ArgsT, Coroutine[Any, Any, T]]:
        """Decorate an async function, so that each call runs in a block.

        Raises:
            TypeError: it is a generator function, whose body would run after the block.
        """
        check_not_generator(function)

        @wraps(function)
        async def in_block(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
            async with self:
                return await function(*args, **kwargs)

        return in_block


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


@asynccontextmanager
async def _opened(proxy: ProxyT) -> AsyncIterator[ProxyT]:
    """Keep what a proxy stands for open while an ``async with`` block runs.

    If it fails meanwhile, the block is cancelled, as on trio.
    """
    try:
        portal = proxy._portal
        try:
            await _Call[None](portal).wait_for(_nothing)
        except trio.ClosedResourceError as closed:  # it has failed even before the block
            raise await _close(proxy) or closed from None
        ended = _Call[None](portal)
        portal.soon(portal.tell_at_end, ended)
        limit = asyncio.timeout(None)
        try:
            async with limit:
                ended.guard(limit)
                yield proxy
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
    if portal is None or _current_task() is None:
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

    def keep(self, key: str, val: Any, *, ttl: float = 10.0, restore: bool = False) -> Block:
        """Keep a value while an ``async with`` block runs: others see that somebody is alive.

        The value is written at the beginning, renewed in time, and deleted at the end. If this
        process dies or cannot reach the acceptors, they delete it after about ``ttl`` seconds.

        Args:
            key: as for :meth:`set`.
            val: as for :meth:`set`.
            ttl: as for :meth:`set`.
            restore: whether the block goes on if the value expires or is deleted. The value is
                then written again as soon as possible, but never over another value.
                ``held.lost`` is true from the end of the lease until then.

        Returns:
            A context manager and decorator, which may be stored and shared.

        Raises:
            LeaseLost: somebody has written another value; or, without ``restore``, the value was
                deleted or could not be renewed in time. :class:`Block` says when this is raised.
        """
        return Block(self, bind(on_trio.KV.keep, key, val, ttl=ttl, restore=restore))

    def lock(
        self, name: str, *, ttl: float = 10.0, wait: float = math.inf, owner: str | None = None
    ) -> Block:
        """Hold a lock while an ``async with`` block runs. It has one holder at a time.

        Waiters are served in the order of their arrival. If a holder dies, the lock is free after
        about ``ttl`` seconds, and waiters of different clients line up again in any order.
        A holder that is cut off is cancelled before that, unless its loop is blocked or its
        process is stopped: against these, use the fencing token ``held.token``.

        Args:
            name: the key of the lock. Nobody else may write it.
            ttl: how many seconds the lock stays with a holder that is dead or cut off.
            wait: how many seconds the acquisition may take; 0: do not wait for others. The first
                attempt may take 2 s in any case, and leaving the queue 2 s more.
            owner: what :meth:`contenders` shows, at most 255 bytes; None: ``HOST:PID``.

        Returns:
            A context manager and decorator, which may be stored and shared. It is not reentrant.

        Raises:
            LockTimeout: others had the lock for as long as ``wait`` says.
            Unavailable: no quorum answered within ``wait``, or within the client's timeout.
            LeaseLost: the lock could not be renewed in time. :class:`Block` says when this is
                raised.
            TypeError: the key holds other data, which stays as it is.
            RuntimeError: this task holds the lock already, and ``wait`` has no limit.
        """
        return Block(self, bind(on_trio.KV.lock, name, ttl=ttl, wait=wait, owner=owner))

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
        ssl_context: as for :func:`open_kv`. If the addresses come from the environment, so do the
            certificates by default: ``PAXOSKV_CA``, ``PAXOSKV_CERT`` and ``PAXOSKV_KEY``.

    Raises:
        TypeError, ValueError: as for :func:`open_kv`; or those files cannot be used.
        RuntimeError: gevent or eventlet has monkey-patched this process.
    """
    if addresses is None and ssl_context is None:
        ssl_context = context_from_environment()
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
