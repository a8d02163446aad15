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
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial, wraps
from inspect import iscoroutine, iscoroutinefunction
from queue import SimpleQueue
from random import Random
from ssl import SSLContext
from types import TracebackType
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

import trio
from outcome import Error

from . import kv as on_trio
from . import local
from ._blocks import BlockProxy, Hold, Who, holds_around
from ._forks import this_process
from ._portal import Call, Portal, exiting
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
from .arguments import check_wait
from .entry import Entry
from .errors import LeaseLost
from .limits import DEFAULT_TIMEOUT
from .locks import Held, Statement, check_not_generator, entering_statement, per_statement

__all__ = ["KV", "Block", "LocalCluster", "Watch", "connect", "open_kv", "open_local_cluster"]

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
EntriesT = TypeVar("EntriesT", bound="_Entries")
ProxyT = TypeVar("ProxyT", bound=Proxy[Any])

_NOT_ASYNC: Final = "waiting would block the event loop: use a client of paxoskv.aio"


def _end_daemon_at_exit() -> None:
    """End this thread without a traceback, if the exit of the interpreter has closed its client."""
    if exiting() and threading.current_thread().daemon:
        raise SystemExit


class _Call(Call[T]):
    """A call that a thread waits for.

    Attributes:
        heard_outcome: whether the wait has lasted until the end of the call.
    """

    def __init__(self, portal: Portal[Any]) -> None:
        super().__init__(portal)
        self.heard_outcome = False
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
        self.heard_outcome = True
        if isinstance(heard, Error):
            _end_daemon_at_exit()
        return heard.unwrap()  # type: ignore[no-any-return]

    def wait_for_end(self) -> None:
        """Wait for the end of the portal."""
        self._portal.soon(self._portal.tell_at_end, self)
        self._told.get()
        self._portal.join()


def _who() -> Who:
    return this_process(), threading.get_ident()


class _Hold(Hold):
    """What the block of a thread holds.

    Attributes:
        inside: the call that the thread makes in the block at the moment, if any.
    """

    inside: _Call[Any] | None = None

    def interrupt(self) -> None:
        super().interrupt()
        if (inside := self.inside) is not None:
            inside.end_early()

    def wait_for_clean_up(self) -> None:
        """Wait a bounded time for what follows :meth:`end`, where that is possible."""
        with suppress(LeaseLost, trio.ClosedResourceError):  # `error` tells
            if self.ended and not self.portal.out_of_reach():
                _Call[None](self.portal).wait_for(self.release)


class Block(BlockProxy[_Hold], AbstractContextManager[Held]):
    """Holds a lock or a value while a ``with`` block, or a decorated function, runs.

    It may be stored, and shared by threads. Each use is an acquisition of its own, and yields its
    own :class:`~paxoskv.Held`. Another thread may leave a block than the one that has entered it.

    A thread cannot be cancelled. If it loses what it holds, ``held.lost`` becomes true. Its call in
    the block raises :class:`LeaseLost`, or the next one, and so does the end of the block, unless
    the block has an error of its own.
    """

    _hold = _Hold

    def __enter__(self) -> Held:
        statement, who = entering_statement(self), _who()
        hold, uses = self._begin(who, statement)
        call = _Call[Held](hold.portal)
        try:
            held = _in_blocks(call, partial(call.wait_for, hold.acquire))
            hold.check()
            uses.enter(hold.acquisition, who, hold, statement)
        except BaseException:
            hold.end()
            if statement is not None:
                statement.done()
            if not call.heard_outcome:  # after Ctrl-C, the process may end without exit handlers
                hold.wait_for_clean_up()
            raise
        return held

    @per_statement
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        statement: Statement | None = None,
    ) -> None:
        hold = self._leave(_who(), statement)
        if hold is not None:
            hold.wait_for_clean_up()
            if hold.interrupted:
                _end_daemon_at_exit()
            hold.report(error)

    def __call__(self, function: Callable[ArgsT, T]) -> Callable[ArgsT, T]:
        """Decorate a function, so that each call runs in a block.

        Raises:
            TypeError: it is an async or a generator function, whose body would run after the block.
                A call raises this too, if the function returns a coroutine.
        """
        check_not_generator(function)
        if iscoroutinefunction(function):
            raise TypeError(_NOT_ASYNC)

        @wraps(function)
        def in_block(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
            with self:
                result = function(*args, **kwargs)
                if iscoroutine(result):
                    result.close()
                    raise TypeError(_NOT_ASYNC)
                return result

        return in_block


def _in_blocks(call: _Call[Any], action: Callable[[], T]) -> T:
    """Do something with a call, unless a block around it has lost what it held."""
    holds: list[_Hold] = holds_around(_who)
    if not holds:
        return action()
    try:
        for hold in holds:
            hold.inside = call
            hold.check()
        return action()
    except trio.ClosedResourceError:
        _end_daemon_at_exit()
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

    def keep(self, key: str, val: Any, *, ttl: float = 10.0, restore: bool = False) -> Block:
        """Keep a value while a ``with`` block runs: others see that somebody is alive.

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
        """Hold a lock while a ``with`` block runs. It has one holder at a time.

        Waiters are served in the order of their arrival. If a holder dies, the lock is free after
        about ``ttl`` seconds, and waiters of different clients line up again in any order.
        A thread that loses the lock cannot be stopped: check ``held.lost``, and send the fencing
        token ``held.token`` with all that you write elsewhere.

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
            RuntimeError: this thread holds the lock already, and ``wait`` has no limit.
        """
        return Block(self, bind(on_trio.KV.lock, name, ttl=ttl, wait=wait, owner=owner))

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
    function: Callable[ArgsT, object], new: Callable[..., ProxyT], returns: str
) -> Callable[ArgsT, AbstractContextManager[ProxyT]]:
    """Return a function like one on trio, that opens a proxy for the time of a block."""

    @like(function, returns=f"AbstractContextManager[{returns}]")
    def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AbstractContextManager[ProxyT]:
        return _opened(new(*args, **kwargs))

    return call


open_kv = _opening(on_trio.open_kv, KV, "KV")
open_local_cluster = _opening(local.open_local_cluster, LocalCluster, "LocalCluster")
