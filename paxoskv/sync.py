"""paxoskv for plain Python: the same calls, blocking, for any number of threads.

    with paxoskv.sync.open_kv(["10.0.0.1:3333", "10.0.0.2:3333", "10.0.0.3:3333"]) as kv:
        kv.put("foo", 5)
        kv.get("foo")

    kv = paxoskv.sync.connect("10.0.0.1:3333,10.0.0.2:3333")  # or without a block

All have the arguments, results and errors of those on trio. One client serves them, in a thread of
its own.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import partial
from queue import SimpleQueue
from random import Random
from ssl import SSLContext
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

import trio
from outcome import Error, Value

from . import kv as on_trio
from . import local
from ._portal import BlockFailed, Call, Outcome, Portal, exiting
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
from .arguments import check_wait
from .entry import Entry
from .errors import LeaseLost
from .limits import DEFAULT_TIMEOUT
from .locks import Held

__all__ = ["KV", "LocalCluster", "Watch", "connect", "open_kv", "open_local_cluster"]

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
EntriesT = TypeVar("EntriesT", bound="_Entries")
ProxyT = TypeVar("ProxyT", bound=Proxy[Any])


def _end_daemon_at_exit() -> None:
    """End this thread without a traceback, if the exit of the interpreter has closed its client."""
    if exiting() and threading.current_thread().daemon:
        raise SystemExit


class _Call(Call[T]):
    """A call that a thread waits for."""

    def __init__(self, portal: Portal[Any]) -> None:
        super().__init__(portal)
        self._told: SimpleQueue[Any] = SimpleQueue()

    def tell(self, message: object) -> None:
        self._told.put(message)

    def wait_for(self, function: Callable[[Any], Awaitable[T]]) -> T:
        """Call a function, and wait for its end. What it asks for runs here."""
        try:
            self.begin(function)
            while callable(heard := self._told.get()):
                self.run(heard)
        except BaseException:  # Ctrl-C
            self.cancel()
            raise
        if isinstance(heard, Error):
            _end_daemon_at_exit()
        return heard.unwrap()  # type: ignore[no-any-return]

    def wait_for_end(self) -> None:
        """Wait for the end of the portal."""
        self._portal.soon(self._portal.tell_at_end, self)
        self._told.get()
        self._portal.join()

    def open(self, manager: AbstractAsyncContextManager[InnerT]) -> InnerT:
        """Open a context manager, and hold it open until :meth:`end` or :meth:`cancel`."""
        self.begin(partial(self.hold, manager))  # type: ignore[arg-type]
        opened = self._told.get()
        return opened.unwrap() if isinstance(opened, Error) else opened  # type: ignore[no-any-return]

    def end(self, answer: Outcome[None]) -> Outcome[None]:
        """End a block for which the call holds a context manager, and wait until that is closed."""
        if self._portal.out_of_reach():  # for example, in a forked process
            self.cancel()
            return Value(None)
        self.answer(answer)
        outcome: Outcome[None] = self._told.get()
        return outcome


@contextmanager
def _held(
    portal: Portal[Any], manager: AbstractAsyncContextManager[T], call: _Call[None] | None = None
) -> Iterator[T]:
    """Hold a context manager of trio open while a ``with`` block runs.

    Args:
        portal: the portal to it.
        manager: the context manager.
        call: the call that does so, if it shall be a special one.
    """
    call = call or _Call[None](portal)
    try:
        opened = _in_blocks(call, partial(call.open, manager))
        try:
            yield opened
        except BaseException as error:
            outcome = call.end(Error(BlockFailed()))
            if isinstance(outcome, Error) and repr(outcome.error) != repr(error):
                error.add_note(f"Besides: {outcome.error!r}")
            raise
        call.end(Value(None)).unwrap()
    except BaseException:  # Ctrl-C may have come before the block, or after it
        call.cancel()
        raise


class _Hold(_Call[None]):
    """Holds a lock or a value while a block of a thread runs.

    A thread cannot be cancelled. If it has lost what it held, its call ends, and so does the next
    one, with :class:`LeaseLost`.

    Attributes:
        held: what it holds.
        inside: the call that the thread makes in the block at the moment, if any.
    """

    held: Held
    inside: _Call[Any] | None = None

    def tell(self, message: object) -> None:
        super().tell(message)
        if isinstance(message, Error) and self.inside is not None:
            self.inside.end_early()

    def check(self) -> None:
        """Raise :class:`LeaseLost` if that is so."""
        if self.held.lost:
            raise LeaseLost(str(self.held))


class _Here(threading.local):
    """What the blocks hold in which this thread is, from the outside in."""

    def __init__(self) -> None:
        self.holds: list[_Hold] = []


_here: Final = _Here()
os.register_at_fork(after_in_child=lambda: setattr(_here, "holds", []))  # a child holds nothing


@contextmanager
def _hold(portal: Portal[Any], manager: AbstractAsyncContextManager[Held]) -> Iterator[Held]:
    """Hold a lock or a value while a ``with`` block runs."""
    hold = _Hold(portal)
    with _held(portal, manager, hold) as hold.held:
        holds = _here.holds  # another thread may end the block
        try:
            holds.append(hold)
            yield hold.held
        finally:
            holds.remove(hold)


def _in_blocks(call: _Call[Any], action: Callable[[], T]) -> T:
    """Do something with a call, unless a block around it has lost what it held."""
    holds = _here.holds
    if not holds:
        return action()
    try:
        for hold in holds:
            hold.inside = call
            hold.check()
        return action()
    except trio.ClosedResourceError:
        for hold in holds:
            hold.check()
        raise
    finally:
        for hold in holds:
            hold.inside = None


def _call(portal: Portal[InnerT], function: Callable[[InnerT], Awaitable[T]]) -> T:
    """Call a function with what a portal has opened, and wait for it."""
    call = _Call[T](portal)
    return _in_blocks(call, partial(call.wait_for, function))


def _blocking(
    method: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
) -> Callable[Concatenate[Proxy[InnerT], ArgsT], T]:
    """Return a method that calls one on trio, and waits for it."""

    @like(method)
    def call(self: Proxy[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
        return _call(self._portal, lambda inner: method(inner, *args, **kwargs))

    return call


class _Entries(IteratorProxy, Iterator[Entry]):
    """An iterator of trio, for ``for``. Several threads may share it."""

    _closed = False

    def __next__(self) -> Entry:
        return self._next(math.inf)

    def _next(self, timeout: float) -> Entry:
        deadline = time.monotonic() + timeout
        late = False
        while not self._closed:
            source = self._source
            try:
                if entry := self._take(source):
                    return entry
            except StopAsyncIteration:
                break
            except trio.ClosedResourceError:
                _end_daemon_at_exit()
                raise
            if late:
                raise TimeoutError(f"no entry came within {timeout:g} s")
            _call(source.portal, partial(source.wait, timeout=max(deadline - time.monotonic(), 0)))
            late = time.monotonic() >= deadline
        raise StopIteration


class Watch(_Entries):
    """The iterator of :meth:`KV.watch` and :meth:`KV.watch_prefix`. Threads may share it."""

    def next(self, timeout: float | None = None) -> Entry:
        """Return the next entry.

        Args:
            timeout: how many seconds to wait; None: there is no limit.

        Raises:
            TimeoutError: none came in time. Nothing is lost: call this again.
            StopIteration: the watch is closed.
        """
        return self._next(math.inf if timeout is None else check_wait(timeout))

    def close(self) -> None:
        """End the iteration, also where it waits. Any thread may call this, and repeat it."""
        self._closed = True
        for source in [*self._sources.values()]:
            source.portal.post(source.close)


def _iterating(
    method: Callable[Concatenate[on_trio.KV, ArgsT], AsyncIterator[Entry]],
    kind: type[EntriesT],
    returns: str,
) -> Callable[Concatenate[ClientProxy, ArgsT], EntriesT]:
    """Return a method that iterates over what one on trio iterates over."""

    @like(method, returns=returns)
    def call(self: ClientProxy, /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> EntriesT:
        return kind(self, method, *args, **kwargs)

    return call


def _holding(
    method: Callable[Concatenate[InnerT, ArgsT], AbstractAsyncContextManager[Held]],
) -> Callable[Concatenate[Proxy[InnerT], ArgsT], AbstractContextManager[Held]]:
    """Return a method that holds, for a block, what one on trio does."""

    @like(method, returns="AbstractContextManager[Held]")
    def call(
        self: Proxy[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs
    ) -> AbstractContextManager[Held]:
        return _hold(self._portal, method(self._inner, *args, **kwargs))

    return call


@contextmanager
def _opened(proxy: ProxyT) -> Iterator[ProxyT]:
    """Keep what a proxy stands for open while a ``with`` block runs."""
    try:
        proxy._portal.opened()
        try:
            yield proxy
        except BaseException as error:
            if failure := _close(proxy):
                error.add_note(f"Besides: {failure!r}")
            raise
        if failure := _close(proxy):
            raise failure
    finally:
        proxy._end()  # Ctrl-C may have come before the block, or after it


def _close(proxy: Proxy[Any]) -> Exception | None:
    """Close what a proxy stands for, and return the error that has ended it, if any."""
    portal = proxy._end()
    if portal is None:
        return None
    _Call[None](portal).wait_for_end()
    return portal.failure


class KV(ClientProxy):
    """A client for any number of threads. :func:`connect` or :func:`open_kv` makes it.

    See :class:`paxoskv.KV`. Ctrl-C ends a call that waits, as a cancellation does there.

    The block of a :meth:`keep` or a :meth:`lock` cannot be cancelled. If the lock is lost,
    ``held.lost`` becomes true, and the thread's call in the block raises :class:`LeaseLost`, or
    the next one, and so does the end of the block.
    """

    set = _blocking(on_trio.KV.set)
    propose = _blocking(on_trio.KV.propose)
    get = _blocking(on_trio.KV.get)
    latest = _blocking(on_trio.KV.latest)
    put = _blocking(on_trio.KV.put)
    delete = _blocking(on_trio.KV.delete)
    settle = _blocking(on_trio.KV.settle)
    history = _blocking(on_trio.KV.history)
    contenders = _blocking(on_trio.KV.contenders)
    members = _blocking(on_trio.KV.members)
    change_members = _blocking(on_trio.KV.change_members)
    scan = _iterating(on_trio.KV.scan, _Entries, "Iterator[Entry]")
    watch = _iterating(on_trio.KV.watch, Watch, "Watch")
    watch_prefix = _iterating(on_trio.KV.watch_prefix, Watch, "Watch")
    keep = _holding(on_trio.KV.keep)
    lock = _holding(on_trio.KV.lock)

    @like(on_trio.KV.update)
    def update(  # noqa: D102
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
        return _in_blocks(call, partial(call.wait_for, update))

    def close(self) -> None:
        """Close the client. This may be repeated, and any thread may call it.

        Its waiters leave the queues of locks, and blocks of :meth:`lock` and :meth:`keep` get 2.5 s
        at most to end. What one still holds then is not freed, but expires. Calls that still wait,
        and all later ones, raise ``trio.ClosedResourceError``.
        """
        _close(self)


class LocalCluster(ClusterProxy):
    """Acceptors in this process, for any number of threads. :func:`open_local_cluster` makes it.

    See :class:`paxoskv.LocalCluster`.
    """

    start = _blocking(local.LocalCluster.start)
    stop = _blocking(stop_acceptor)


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

    It connects when it is first used, and again in each forked child. It is
    closed by :meth:`KV.close`, when it is garbage collected, or when the interpreter exits.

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
    function: Callable[ArgsT, object], new: Callable[..., ProxyT], returns: str
) -> Callable[ArgsT, AbstractContextManager[ProxyT]]:
    """Return a function like one on trio, that opens a proxy for the time of a block."""

    @like(function, returns=f"AbstractContextManager[{returns}]")
    def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AbstractContextManager[ProxyT]:
        return _opened(new(*args, **kwargs))

    return call


open_kv = _opening(on_trio.open_kv, KV, "KV")
open_local_cluster = _opening(local.open_local_cluster, LocalCluster, "LocalCluster")
