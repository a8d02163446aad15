"""A thread that runs trio, for callers that do not: other threads, and asyncio.

A :class:`Call` begins there, and tells its caller what it wants on the way, and at last its
outcome. So a part of it can run where the caller is: the function of an update, or a whole block.

In the main thread, a signal handler may raise an exception after almost any step. So a caller never
changes shared state in two steps that belong together, and takes no lock that is written in Python.
Whatever goes wrong between the beginning of a call and its outcome, it cancels the call.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import WRAPPER_ASSIGNMENTS, partial, update_wrapper
from inspect import signature
from operator import length_hint
from types import TracebackType
from typing import Any, Generic, ParamSpec, Self, TypeAlias, TypeVar

import trio
from outcome import Error, Value

from .kv import KV
from .local import LocalCluster

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
ResultT = TypeVar("ResultT")
FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

Outcome: TypeAlias = Value[T] | Error


class Portal:
    """A thread that runs trio, for the time of a ``with`` block.

    At the end of the block, calls that are still under way there are cancelled.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        self._to_do: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        # To wake the thread costs most, so that is done once for all that comes until it looks.
        self._looks = 0  # how often it has begun to look at what to do
        self._woken_at = 0  # equal to that if it will look again, as it does when it begins
        self._ended = False
        self._failure: Exception | None = None  # what has ended it
        self._calls: deque[Call[Any]] = deque()  # that no task has taken yet
        self._idle = trio.lowlevel.ParkingLot()  # where tasks wait for calls
        self._token: trio.lowlevel.TrioToken
        self._nursery: trio.Nursery
        # As a daemon, it does not keep a program alive that ends inside the block.
        self._thread = threading.Thread(target=self._run, name="paxoskv", daemon=True)

    def __enter__(self) -> Self:
        try:
            self._thread.start()
        except BaseException:  # Ctrl-C
            self.end()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.end()
        if not self.out_of_reach():
            self._thread.join()
            if self._failure not in (None, error):
                raise self._failure

    def end(self) -> None:
        """Let the thread end, without waiting for that. This may be repeated."""
        self.post(self._end)

    def out_of_reach(self) -> str:
        """Return why nobody can wait for the thread here; "" if one can."""
        if os.getpid() != self._process:
            return (
                "this process was forked from the one that opened paxoskv, and has no connections: "
                "open it again here"
            )
        if threading.get_ident() == self._thread.ident:
            return (
                "this is the thread that carries out all calls, so none can wait here; if a "
                "`__del__` has made it, remember that Python calls those in any thread"
            )
        return "the interpreter is ending" if sys.is_finalizing() else ""

    def soon(self, function: Callable[..., object], *args: Any) -> None:
        """Call a plain function in the thread, after all that it was told before.

        Raises:
            RuntimeError: the thread is :meth:`out_of_reach`.
        """
        if reason := self.out_of_reach():
            raise RuntimeError(reason)
        self._submit(function, args)

    def post(self, function: Callable[..., object], *args: Any) -> None:
        """Like :meth:`soon`, for a clean-up that nobody waits for. This never raises.

        It works in the thread itself too, where the garbage collector may end a block.
        """
        if os.getpid() == self._process and not sys.is_finalizing():
            self._submit(function, args)

    def _submit(self, function: Callable[..., object], args: tuple[Any, ...]) -> None:
        self._to_do.append((function, args))
        if self._ended:
            try:
                self._to_do.remove((function, args))
            except ValueError:  # the thread has taken it with its last look
                return
            function(*args)  # the caller must hear of the end
        elif (looks := self._looks) != self._woken_at:
            self._wake()
            self._woken_at = looks  # only now that it is true

    def _wake(self) -> None:
        try:
            self._token.run_sync_soon(self._look)
        except trio.RunFinishedError:
            pass  # it is about to end, and looks then
        except BaseException:
            # Python 3.14 runs signal handlers between the `__enter__` of a lock and its block. Then
            # this thread still has trio's lock, and no other one could ever wake trio again.
            with suppress(RuntimeError, AttributeError):  # it has not; or trio has changed
                self._token._reentry_queue.lock.release()
            raise

    def _look(self) -> None:
        """Do what the thread was told to do."""
        self._looks += 1  # before it looks, so that nothing is missed
        while True:
            try:
                function, args = self._to_do.popleft()
            except IndexError:
                return
            function(*args)

    def _run(self) -> None:
        try:
            trio.run(self._main)
        except Exception as error:  # noqa: BLE001 - for example, there are too many open files
            self._failure = error
        finally:
            self._ended = True  # before it looks
            self._look()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as self._nursery:
            self._look()
            await trio.sleep_forever()

    def _end(self) -> None:
        if not self._ended:
            self._nursery.cancel_scope.cancel()

    # --- calls, for the thread ---------------------------------------------------------------

    def begin(self, call: Call[Any]) -> None:
        """Let a task carry out a call."""
        if self._ended or self._nursery.cancel_scope.cancel_called:
            call.tell(_closed() if self._failure is None else Error(self._failure))
            return
        self._calls.append(call)
        if self._idle:
            self._idle.unpark()
        else:
            self._nursery.start_soon(self._work)

    def cancel(self, call: Call[Any]) -> None:
        """Cancel a call, unless it has ended."""
        if call.scope is not None:
            call.scope.cancel()
        elif call in self._calls:
            self._calls.remove(call)
            call.tell(_closed())

    async def _work(self) -> None:
        """Carry out one call after the other. A new task and scope for each would cost more."""
        while True:
            with trio.CancelScope() as scope:
                while not scope.cancel_called:
                    while not self._calls:
                        await self._idle.park()
                    await self._calls.popleft().perform(scope)


class Call(Generic[T]):
    """A call of an async function in the thread of a portal.

    Each kind of caller has its own way to be told things, and to wait for them.

    Attributes:
        scope: cancels the call while it is carried out; None: it is not.
    """

    def __init__(self, portal: Portal) -> None:
        self.scope: trio.CancelScope | None = None
        self._never = False  # whether it must not begin
        self._portal = portal
        self._function: Callable[[], Awaitable[T]]
        self._answered: trio.Event
        self._answer: Outcome[Any]

    def tell(self, message: object) -> None:
        """Tell the caller what the call asks, or its outcome. This never waits."""
        raise NotImplementedError

    # --- for the caller ------------------------------------------------------------------

    def begin(self, function: Callable[[], Awaitable[T]]) -> None:
        """Begin the call. After the end of the portal, its outcome is an error at once."""
        self._function = function
        self._portal.soon(self._portal.begin, self)

    def cancel(self) -> None:
        """Cancel the call. If it has not begun, or has ended, this does nothing."""
        self._portal.post(self._portal.cancel, self)

    def answer(self, answer: Outcome[Any]) -> None:
        """Answer what the call has asked."""
        self._answer = answer
        self._portal.soon(self._answered.set)

    def run(self, function: Callable[[], object]) -> None:
        """Run a function that the call has asked for, and answer with its outcome."""
        try:
            answer: Outcome[Any] = Value(function())
        except Exception as error:  # noqa: BLE001 - the call raises it, or asks again
            answer = Error(error)
        self.answer(answer)

    # --- for the thread ------------------------------------------------------------------

    def end_early(self) -> None:
        """Cancel the call. If it has not begun yet, it never will."""
        self._never = True
        self._portal.cancel(self)

    async def perform(self, scope: trio.CancelScope) -> None:
        """Carry out the call in this scope, which is its own until it ends."""
        if self._never:
            self.tell(_closed())
            return
        self.scope = scope
        try:
            result = await self._function()
        except Exception as error:  # noqa: BLE001 - the caller raises it
            self.tell(Error(error))
        except BaseException:
            self.tell(_closed())
            raise
        else:
            self.tell(Value(result))
        finally:
            self.scope = None

    async def ask(self, question: object) -> Any:
        """Ask the caller something, and wait for the answer: a value, or an error to raise."""
        self._answered = trio.Event()
        self.tell(question)
        await self._answered.wait()
        return self._answer.unwrap()

    def elsewhere(
        self, function: Callable[ArgsT, ResultT]
    ) -> Callable[ArgsT, Coroutine[Any, Any, ResultT]]:
        """Return a coroutine function that runs a plain function where the caller is."""

        def call(*args: ArgsT.args, **kwargs: ArgsT.kwargs) -> Coroutine[Any, Any, ResultT]:
            return self.ask(partial(function, *args, **kwargs))

        return call

    async def hold(self, manager: AbstractAsyncContextManager[object]) -> None:
        """Hold a context manager open while a block of the caller runs.

        The question is what it has opened. The answer is the end of the block: :class:`BlockFailed`
        if it has raised something.
        """
        with suppress(BlockFailed):
            async with manager as opened:
                await self.ask(opened)


class BlockFailed(Exception):  # noqa: N818 - no error of its own
    """Stands for what a block has raised, of whatever kind. The caller raises that itself."""


def _closed() -> Error:
    return Error(trio.ClosedResourceError("this client is closed"))


def like(
    function: Callable[..., Any], *, blocking: bool = False
) -> Callable[[FunctionT], FunctionT]:
    """Decorate a function with the name, the description and the signature of one on trio.

    Args:
        function: the one on trio.
        blocking: whether the decorated one returns something for ``with`` or ``for``, not for
            ``async with`` or ``async for``.
    """
    assigned = [name for name in WRAPPER_ASSIGNMENTS if name != "__module__"]

    def decorate(decorated: FunctionT) -> FunctionT:
        update_wrapper(decorated, function, assigned)
        if blocking:
            shown = signature(function)
            returned = shown.return_annotation.replace("Async", "")
            vars(decorated)["__signature__"] = shown.replace(return_annotation=returned)
        return decorated

    return decorate


class Door(Generic[T]):
    """Something that lives in the thread of a portal, for callers elsewhere."""

    def __init__(self, portal: Portal, inner: T) -> None:
        self._portal = portal
        self._inner = inner


class ClientDoor(Door[KV]):
    """What a client tells without waiting."""

    @property
    def rounds(self) -> int:
        """How many rounds this client has begun. Each sends one frame to all acceptors."""
        return self._inner.rounds

    @property
    def attempts(self) -> int:
        """How many ballots the operations of this client have begun, ballot 0 included."""
        return self._inner.attempts


class ClusterDoor(Door[LocalCluster]):
    """What a cluster in this process tells without waiting."""

    @property
    def addresses(self) -> list[str]:
        """The addresses of all acceptors, running or not, as ``open_kv`` takes them."""
        return self._inner.addresses


@like(LocalCluster.stop)
async def stop_acceptor(cluster: LocalCluster, index: int) -> None:
    cluster.stop(index)


class ReadAhead(Generic[T]):
    """An async iterator of trio, for callers elsewhere.

    Attributes:
        items: what has come and nobody has taken yet, each as an outcome.
    """

    def __init__(self, iterator: AsyncIterator[T]) -> None:
        self.items: deque[Outcome[T]] = deque()
        self._iterator = iterator

    async def read(self) -> None:
        """Wait for the next item, and take all that then come without waiting."""
        await self._read()
        for _ in range(length_hint(self._iterator)):
            await self._read()

    async def _read(self) -> None:
        try:
            self.items.append(Value(await anext(self._iterator)))
        except Exception as error:  # noqa: BLE001 - the caller raises it, when its turn has come
            self.items.append(Error(error))
