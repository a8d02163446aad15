"""paxoskv for plain Python: the same calls, blocking, for any number of threads.

    with paxoskv.sync.open_kv(["10.0.0.1:3333", "10.0.0.2:3333", "10.0.0.3:3333"]) as kv:
        kv.put("foo", 5)
        kv.get("foo")

All have the arguments, results and errors of those on trio. One client serves them, in a thread of
its own.
"""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

import trio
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
from .errors import LeaseLost
from .locks import Held

__all__ = ["KV", "LocalCluster", "open_kv", "open_local_cluster"]

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
DoorT = TypeVar("DoorT")


class _Call(Call[T]):
    """A call that a thread waits for."""

    def __init__(self, portal: Portal) -> None:
        super().__init__(portal)
        self._told: SimpleQueue[Any] = SimpleQueue()

    def tell(self, message: object) -> None:
        self._told.put(message)

    def wait_for(self, function: Callable[[], Awaitable[T]]) -> T:
        """Call a function, and wait for its end. What it asks for runs here."""
        try:
            self.begin(function)
            while callable(heard := self._told.get()):
                self.run(heard)
        except BaseException:  # Ctrl-C
            self.cancel()
            raise
        return heard.unwrap()  # type: ignore[no-any-return]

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
    portal: Portal, manager: AbstractAsyncContextManager[T], call: _Call[None] | None = None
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
def _hold(portal: Portal, manager: AbstractAsyncContextManager[Held]) -> Iterator[Held]:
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


def _call(
    door: Door[InnerT],
    function: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
    *args: ArgsT.args,
    **kwargs: ArgsT.kwargs,
) -> T:
    """Call a method of what is behind a door, and wait for it."""
    call = _Call[T](door._portal)
    return _in_blocks(call, partial(call.wait_for, partial(function, door._inner, *args, **kwargs)))


def _blocking(
    method: Callable[Concatenate[InnerT, ArgsT], Awaitable[T]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], T]:
    """Return a method that calls one on trio, and waits for it."""

    @like(method)
    def call(self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> T:
        return _call(self, method, *args, **kwargs)

    return call


class _Items(Door[ReadAhead[T]], Iterator[T]):
    """An iterator of trio, for ``for``. Several threads may share it."""

    def __next__(self) -> T:
        while True:
            try:
                item = self._inner.items.popleft()
            except IndexError:
                _call(self, ReadAhead.read)
                continue
            try:
                return item.unwrap()
            except StopAsyncIteration:
                raise StopIteration from None


def _iterating(
    method: Callable[Concatenate[InnerT, ArgsT], AsyncIterator[T]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], Iterator[T]]:
    """Return a method that iterates over what one on trio iterates over."""

    @like(method, blocking=True)
    def call(self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs) -> Iterator[T]:
        return _Items(self._portal, ReadAhead(method(self._inner, *args, **kwargs)))

    return call


def _holding(
    method: Callable[Concatenate[InnerT, ArgsT], AbstractAsyncContextManager[Held]],
) -> Callable[Concatenate[Door[InnerT], ArgsT], AbstractContextManager[Held]]:
    """Return a method that holds, for a block, what one on trio does."""

    @like(method, blocking=True)
    def call(
        self: Door[InnerT], /, *args: ArgsT.args, **kwargs: ArgsT.kwargs
    ) -> AbstractContextManager[Held]:
        return _hold(self._portal, method(self._inner, *args, **kwargs))

    return call


def _opening(
    function: Callable[ArgsT, AbstractAsyncContextManager[InnerT]],
    door: Callable[[Portal, InnerT], DoorT],
) -> Callable[ArgsT, AbstractContextManager[DoorT]]:
    """Return a function that opens what one on trio opens, in a portal of its own."""

    @contextmanager
    def opened(manager: AbstractAsyncContextManager[InnerT]) -> Iterator[DoorT]:
        portal = Portal()
        try:
            with portal, _held(portal, manager) as inner:
                yield door(portal, inner)
        finally:
            portal.end()  # Ctrl-C may have cut its `__exit__` short

    @like(function, blocking=True)
    def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> AbstractContextManager[DoorT]:
        return opened(function(*args, **kwargs))

    return call


class KV(ClientDoor):
    """A client of one cluster, for any number of threads. :func:`open_kv` makes it.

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
    members = _blocking(on_trio.KV.members)
    change_members = _blocking(on_trio.KV.change_members)
    scan = _iterating(on_trio.KV.scan)
    watch = _iterating(on_trio.KV.watch)
    watch_prefix = _iterating(on_trio.KV.watch_prefix)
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
        update = partial(on_trio.update, self._inner, key, call.elsewhere(compute))
        return _in_blocks(call, partial(call.wait_for, update))


class LocalCluster(ClusterDoor):
    """Acceptors in this process, for any number of threads. :func:`open_local_cluster` makes it.

    See :class:`paxoskv.LocalCluster`.
    """

    start = _blocking(local.LocalCluster.start)
    stop = _blocking(stop_acceptor)


open_kv = _opening(on_trio.open_kv, KV)
open_local_cluster = _opening(local.open_local_cluster, LocalCluster)
