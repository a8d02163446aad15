"""A thread that runs trio, for callers that do not: other threads, and asyncio.

A :class:`Call` begins there, and tells its caller what it wants on the way, and at last its
outcome. So a part of it can run where the caller is, such as the function of an update.

In the main thread, a signal handler may raise an exception after almost any step. So a caller never
changes shared state in two steps that belong together, and takes no lock that is written in Python.
Whatever goes wrong between the beginning of a call and its outcome, it cancels the call.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, Generic, ParamSpec, TypeAlias, TypeVar

import trio
from outcome import Error, Value

from ._forks import UninheritedSockets, this_process
from ._green import refuse_green_threads

ArgsT = ParamSpec("ArgsT")
T = TypeVar("T")
InnerT = TypeVar("InnerT")
ResultT = TypeVar("ResultT")

Outcome: TypeAlias = Value[T] | Error

EXIT_PATIENCE: Final = 5.0
"""How many seconds the interpreter waits at its exit for all clients to close."""

FORK_PATIENCE: Final = 1.0
"""How many seconds a fork waits for a portal to pause, and the portal for the fork."""


class Portal(Generic[InnerT]):
    """A thread that runs trio, and holds a context manager open until :meth:`end`.

    The thread starts when it is first needed. After the context manager is closed, calls that are
    still under way are cancelled.

    Args:
        manager: the context manager.
        ends_at_exit: whether the interpreter ends it, and waits for that, when it exits.

    Attributes:
        inner: what the context manager has opened; None: nothing so far.
        failure: the error that has ended it, if any.
        successors: portals that were made to replace it. The first one counts.
    """

    def __init__(
        self, manager: AbstractAsyncContextManager[InnerT], *, ends_at_exit: bool = True
    ) -> None:
        self.inner: InnerT | None = None
        self.failure: Exception | None = None
        self.successors: list[Portal[InnerT]] = []
        self.ends_at_exit = ends_at_exit
        self.nursery: trio.Nursery
        self._manager = manager
        self._process = this_process()
        self._to_do: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        # To wake the thread costs most, so that is done once for all that comes until it looks.
        self._looks = 0  # how often it has begun to look at what to do
        self._woken_at = 0  # equal to that if it will look again, as it does when it begins
        self._started = self._must_end = self._ended = False
        self._ending = trio.Event()
        self._told_at_end: list[Call[None]] = []
        self._calls: deque[Call[Any]] = deque()  # that no task has taken yet
        self._idle = trio.lowlevel.ParkingLot()  # where tasks wait for calls
        self._token: trio.lowlevel.TrioToken
        self._claim = threading.Lock()  # several callers may start a thread; one thread gets this
        self._thread: threading.Thread | None = None
        self._ident: int | None = None
        self._owner: weakref.ref[object] | None = None

    @property
    def inherited(self) -> bool:
        """Whether it belongs to an ancestor of this process."""
        return self._process != this_process()

    @property
    def used(self) -> bool:
        """Whether its thread was started."""
        return self._started or self._thread is not None

    def opened(self) -> InnerT:
        """Return what the context manager has opened. Wait for that, which needs no network.

        Raises:
            Exception: what a call would raise, if it has ended without opening anything.
        """
        if self.inner is None:
            looked: SimpleQueue[None] = SimpleQueue()
            self.soon(looked.put, None)
            looked.get()
        if self.inner is None:
            raise self._refusal().error
        return self.inner

    def end(self) -> None:
        """Let the thread end, without waiting for that. This may be repeated."""
        self._must_end = True
        self.post(self._end)
        self._owner = None

    def end_with(self, owner: object) -> None:
        """End when an object is garbage collected, if not before."""
        self._owner = weakref.ref(owner, lambda _: self.end())

    def join(self, timeout: float | None = None) -> None:
        """Wait for the end of the thread, if it runs."""
        if self._thread is not None:
            self._thread.join(timeout)

    def out_of_reach(self) -> str:
        """Return why nobody can wait for the thread here; "" if one can."""
        if self._process != this_process():
            return "this process was forked from the one that began this: begin it again here"
        # After its end, another thread may get the same number.
        if threading.get_ident() == self._ident and not self._ended:
            return (
                "this is the thread that carries out all calls, so none can wait here; if a "
                "`__del__` has made it, remember that Python calls those in any thread"
            )
        return "the interpreter is ending" if sys.is_finalizing() else ""

    def soon(self, function: Callable[..., object], *args: Any) -> None:
        """Call a plain function in the thread, after all that it was told before.

        Raises:
            RuntimeError: the thread is :meth:`out_of_reach`, or cannot be started.
        """
        if reason := self.out_of_reach():
            raise RuntimeError(reason)
        if not self._started:
            refuse_green_threads()
            # As a daemon, it does not keep a program alive that never closes its client.
            threading.Thread(target=self._run, name="paxoskv", daemon=True).start()
            self._started = True  # only now that it is true
        self._submit(function, args)

    def post(self, function: Callable[..., object], *args: Any) -> None:
        """Like :meth:`soon`, for a clean-up that nobody waits for. This never raises.

        It works in the thread itself too, where the garbage collector may end a block.
        """
        if not self.inherited and not sys.is_finalizing():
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
        if not self._claim.acquire(blocking=False):
            return
        self._thread, self._ident = threading.current_thread(), threading.get_ident()
        _running.add(self)
        try:
            if not self._must_end:
                trio.run(self._main)
        except Exception as error:  # noqa: BLE001 - for example, there are too many open files
            self.failure = error
        finally:
            self._ended = True  # before it looks
            self._look()
            for call in self._told_at_end:
                self.tell_at_end(call)
            _running.discard(self)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        trio.socket.set_custom_socket_factory(UninheritedSockets())
        async with trio.open_nursery() as self.nursery:
            try:
                async with self._manager as self.inner:
                    self._look()
                    await self._ending.wait()
            except Exception as error:  # noqa: BLE001 - whoever closes it raises that
                self.failure = error
            self.nursery.cancel_scope.cancel()

    def _end(self) -> None:
        if self.running:
            self._ending.set()

    # --- for the thread ----------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether the context manager is still open, or being closed."""
        return not (self._ended or self.nursery.cancel_scope.cancel_called)

    def tell_at_end(self, call: Call[None]) -> None:
        """Tell a call how the portal has ended, as soon as it has."""
        if self._ended:
            call.tell(Value(None) if self.failure is None else Error(self.failure))
        else:
            self._told_at_end.append(call)

    def _refusal(self) -> Error:
        if self.inner is None and self.failure is not None:
            return Error(self.failure)
        refusal = _closed()
        refusal.error.__cause__ = self.failure
        return refusal

    def begin(self, call: Call[Any]) -> None:
        """Let a task carry out a call."""
        if not self.running:
            call.tell(self._refusal())
            return
        self._calls.append(call)
        if self._idle:
            self._idle.unpark()
        else:
            self.nursery.start_soon(self._work)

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

    def __init__(self, portal: Portal[Any]) -> None:
        self.scope: trio.CancelScope | None = None
        self._never = False  # whether it must not begin
        self._portal = portal
        self._function: Callable[[Any], Awaitable[T]]
        self._answered: trio.Event
        self._answer: Outcome[Any]

    def tell(self, message: object) -> None:
        """Tell the caller what the call asks, or its outcome. This never waits."""
        raise NotImplementedError

    # --- for the caller ------------------------------------------------------------------

    def begin(self, function: Callable[[Any], Awaitable[T]]) -> None:
        """Call a function with what the portal has opened. After its end, that fails at once."""
        self._function = function
        self._portal.soon(self._portal.begin, self)

    def cancel(self) -> None:
        """Cancel the call. If it has not begun, or has ended, this does nothing."""
        self._portal.post(self._portal.cancel, self)

    def end_early(self) -> None:
        """Cancel the call, from any thread. If it has not begun yet, it never will."""
        self._never = True
        self.cancel()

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

    async def perform(self, scope: trio.CancelScope) -> None:
        """Carry out the call in this scope, which is its own until it ends."""
        if self._never:
            self.tell(_closed())
            return
        self.scope = scope
        try:
            result = await self._function(self._portal.inner)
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


def _closed() -> Error:
    return Error(trio.ClosedResourceError("this client is closed"))


# --- the portals of this process -------------------------------------------------------------

_running: Final[set[Portal[Any]]] = set()
_inherited: Final[list[Portal[Any]]] = []  # kept, so that no finalizer of a parent's task runs here
_paused: Final[dict[int, list[SimpleQueue[None]]]] = {}  # by the thread that forks
_exiting = False


class _AfterExitHandlers:
    """Ends all portals after the last ``atexit`` handler, since any of those may use a client.

    Python drops the handlers when all have run, and only then stops daemon threads.
    """

    def __init__(self) -> None:
        self._called = False  # `multiprocessing` drops the handlers without calling them

    def __call__(self) -> None:
        self._called = True

    def __del__(self) -> None:
        if self._called:
            _end_all()


def exiting() -> bool:
    """Return whether the interpreter closes the clients, because it is about to exit."""
    return _exiting


def _end_all() -> None:
    global _exiting
    _exiting = True
    portals = [each for each in _running.copy() if each.ends_at_exit and not each.inherited]
    deadline = time.monotonic() + EXIT_PATIENCE
    for portal in portals:
        portal.end()
    for portal in portals:
        portal.join(max(deadline - time.monotonic(), 0))


def _pause_all() -> None:
    """Stop all portals between two steps. Within one, they may hold a lock, such as OpenSSL's."""
    resumes = _paused[threading.get_ident()] = []
    paused: SimpleQueue[None] = SimpleQueue()

    def pause(portal: Portal[Any], resume: SimpleQueue[None]) -> None:
        paused.put(None)
        if portal.running:  # otherwise this may be the thread that forks
            _wait(resume)

    for portal in _running.copy():
        if not portal.out_of_reach():
            resumes.append(SimpleQueue())
            portal.post(pause, portal, resumes[-1])
    for _ in resumes:
        _wait(paused)


def _wait(queue: SimpleQueue[None]) -> None:
    with suppress(Empty):
        queue.get(timeout=FORK_PATIENCE)


def _resume_all() -> None:
    for resume in _paused.pop(threading.get_ident(), ()):
        resume.put(None)


def _forget_all() -> None:
    _inherited.extend(_running)
    _running.clear()
    _paused.clear()


atexit.register(_AfterExitHandlers())
os.register_at_fork(before=_pause_all, after_in_parent=_resume_all, after_in_child=_forget_all)
