"""Lets the workloads, which run on trio, drive the sync client and the asyncio client.

Each call is made as a user of that client would make it: in a thread, or in a task of asyncio.
Cancelling it cancels the task. A thread cannot be cancelled, so its call is abandoned and goes on;
only its wait for a lock is given up. But a cancelled write of one version waits for the end of its
thread or task, and returns any result: the client must know of each win that its caller misses.
"""

from __future__ import annotations

import asyncio
import os
import threading
import traceback
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, closing, suppress
from functools import partial
from random import Random
from typing import Any

import trio

import paxoskv
from paxoskv import KV, Entry, aio, sync

from .features import Feature

MAX_THREADS = 200
"""Far more than there are calls at a time, abandoned ones included."""

Opener = Callable[..., AbstractAsyncContextManager[KV]]
"""A function like ``paxoskv.open_kv``."""


def opener(api: Feature, rng: Random) -> Opener:
    """Return the ``open_kv`` of one of the ``APIS``, for use on trio.

    Where there is a ``connect``, half of the clients come from that.
    """
    if api is Feature.TRIO:
        return paxoskv.open_kv
    return partial(_open_kv, _Threads() if api is Feature.SYNC else _Tasks(), rng)


class _AbortedError(Exception):
    """Ends a block or call of the runtime whose counterpart on trio has not succeeded."""


class _Threads:
    """Uses the sync client."""

    open_kv = staticmethod(sync.open_kv)
    next = staticmethod(next)

    def __init__(self) -> None:
        self.call = ThreadPoolExecutor(MAX_THREADS).submit

    @staticmethod
    def connected(*args: Any, **kwargs: Any) -> Any:
        return closing(sync.connect(*args, **kwargs))

    def begin(self, function: Callable[[], Any]) -> tuple[Future[Any], Callable[[], object]]:
        return self.call(function), lambda: None

    def hold(self, manager: Any, entered: Future[Any], leave: Future[bool]) -> Future[None]:
        def block() -> None:
            with suppress(_AbortedError), manager as value:
                entered.set_result(value)
                if not leave.result():
                    raise _AbortedError

        return self.call(block)


class _Tasks:
    """Uses the asyncio client."""

    open_kv = staticmethod(aio.open_kv)
    next = staticmethod(anext)

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    @staticmethod
    def connected(*args: Any, **kwargs: Any) -> Any:
        return aclosing(aio.connect(*args, **kwargs))

    def call(self, function: Callable[[], Any]) -> Future[Any]:
        async def task() -> Any:
            return await function()

        return asyncio.run_coroutine_threadsafe(task(), self._loop)

    def begin(self, function: Callable[[], Any]) -> tuple[Future[Any], Callable[[], object]]:
        """Return a future that ends only with the call's task, and a function that cancels that."""
        scope: Future[asyncio.Timeout] = Future()

        async def task() -> Any:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    scope.set_result(timeout)
                    return await function()
            raise _AbortedError

        def expire() -> None:
            with suppress(RuntimeError):  # the task has ended
                scope.result().reschedule(0)

        def cancel(_: Future[asyncio.Timeout]) -> None:
            self._loop.call_soon_threadsafe(expire)

        return self.call(task), lambda: scope.add_done_callback(cancel)

    def hold(self, manager: Any, entered: Future[Any], leave: Future[bool]) -> Future[None]:
        async def block() -> None:
            with suppress(_AbortedError):
                async with manager as value:
                    entered.set_result(value)
                    if not await asyncio.shield(asyncio.wrap_future(leave)):
                        raise _AbortedError

        return self.call(block)


class _Adapter:
    """Has the methods of ``paxoskv.KV``. A block is not cancelled when it loses its lock."""

    def __init__(self, runtime: _Threads | _Tasks, kv: sync.KV | aio.KV) -> None:
        self._runtime = runtime
        self._kv = kv

    def with_timeout(self, seconds: float) -> _Adapter:
        return _Adapter(self._runtime, self._kv.with_timeout(seconds))

    def namespaced(self, namespace: str) -> _Adapter:
        return _Adapter(self._runtime, self._kv.namespaced(namespace))

    async def in_child(self, function: Callable[[Any], object]) -> None:
        """Fork, and call a function with the sync client in the child, which then closes that."""

        def fork() -> None:
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0, "a forked child has failed"
                return
            try:
                with closing(self._kv):
                    function(self._kv)
            except BaseException:  # noqa: BLE001 - the parent fails
                traceback.print_exc()
                os._exit(1)
            os._exit(0)

        await _call(self._runtime, fork)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        runtime, method = self._runtime, getattr(self._kv, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            if name in {"lock", "semaphore", "keep", "claim", "mirror"}:
                return _adapted_block(runtime, method(*args, **kwargs))
            if name in {"scan", "watch", "watch_prefix"}:
                return _Entries(runtime, method(*args, **kwargs))
            if name in {"set", "delete"}:
                return _call_to_its_end(runtime, partial(method, *args, **kwargs))
            return _call(runtime, partial(method, *args, **kwargs))

        return call


class _Handle:
    """What a block yields: a ``Held`` or a mirror. Its attributes can be read in any thread."""

    def __init__(self, runtime: _Threads | _Tasks, inner: Any) -> None:
        self._runtime = runtime
        self._inner = inner

    def __reduce__(self) -> Any:
        return self._inner.__reduce__()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        if name not in {"set", "wait", "wait_lost"}:
            return found
        return lambda *args, **kwargs: _call(self._runtime, partial(found, *args, **kwargs))


@asynccontextmanager
async def _adapted_block(runtime: _Threads | _Tasks, manager: Any) -> AsyncIterator[_Handle]:
    async with _block(runtime, manager) as inner:
        yield _Handle(runtime, inner)


class _Entries(AsyncIterator[Entry]):
    """An iterator of entries. Unlike the real ones, it may lose an entry if it is cancelled."""

    def __init__(self, runtime: _Threads | _Tasks, iterator: Any) -> None:
        self._next = partial(_call, runtime, partial(runtime.next, iterator, None))

    async def __anext__(self) -> Entry:
        if (entry := await self._next()) is None:
            raise StopAsyncIteration
        return entry


@asynccontextmanager
async def _open_kv(
    runtime: _Threads | _Tasks, rng: Random, *args: Any, **kwargs: Any
) -> AsyncIterator[Any]:
    manager = rng.choice([runtime.open_kv, runtime.connected])(*args, **kwargs)
    portal = None
    try:
        async with _block(runtime, manager) as kv:
            portal = kv._portal
            yield _Adapter(runtime, kv)
    finally:
        if portal and portal.failure:  # the calls in progress have only found the client closed
            raise portal.failure


async def _call(runtime: _Threads | _Tasks, function: Callable[[], Any]) -> Any:
    future = runtime.call(function)
    try:
        await _first_of(future)
        return future.result()
    finally:
        future.cancel()


async def _call_to_its_end(runtime: _Threads | _Tasks, function: Callable[[], Any]) -> Any:
    future, cancel = runtime.begin(function)
    try:
        await _first_of(future)
    except trio.Cancelled:
        cancel()
        with trio.CancelScope(shield=True):
            await _first_of(future)
        if isinstance(future.exception(), _AbortedError):
            raise
    return future.result()


@asynccontextmanager
async def _block(runtime: _Threads | _Tasks, manager: Any) -> AsyncIterator[Any]:
    """Keep a context manager of the runtime open for the time of a block."""
    entered: Future[Any] = Future()
    leave: Future[bool] = Future()
    ended = runtime.hold(manager, entered, leave)
    try:
        await _first_of(entered, ended)
    except trio.Cancelled:
        leave.set_result(False)
        ended.cancel()
        if isinstance(manager, sync.Block | sync.ClaimBlock):
            manager.cancel()
        raise
    if not entered.done():
        ended.result()  # raises why
    has_succeeded = False
    try:
        yield entered.result()
        has_succeeded = True
    finally:
        leave.set_result(has_succeeded)
        with trio.CancelScope(shield=True):
            await _first_of(ended)
    ended.result()


async def _first_of(*futures: Future[Any]) -> None:
    """Wait until one of the futures is done."""
    done, token = trio.Event(), trio.lowlevel.current_trio_token()

    def wake(_: Future[Any]) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(done.set)

    for future in futures:
        future.add_done_callback(wake)
    await done.wait()
