"""Running tasks: in the background or at once, and without groups around single errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from types import TracebackType
from typing import TypeVar

import trio

_ItemT = TypeVar("_ItemT")
_ResultT = TypeVar("_ResultT")


@asynccontextmanager
async def background_nursery(
    broken: Callable[[], object] = lambda: None,
) -> AsyncIterator[trio.Nursery]:
    """Open a nursery for tasks that run in the background of an ``async with`` block.

    They are cancelled when the block has ended, and never before: if a scope around the block is
    cancelled, a shielded clean-up in the block can still use them. To keep that true for Ctrl-C,
    protect them from :exc:`KeyboardInterrupt`: then trio raises it in the main task.

    If one of them fails, the block is cancelled. What is shielded there does not notice that, and
    would wait for ever for the tasks: so ``broken`` is called then.

    A single error is raised as it is, whether the block or a task raised it. Only several errors
    are raised as a group.

    Raises:
        RuntimeError: it is not called from trio.
    """
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError("paxoskv runs on trio: call this in a function that `trio.run` runs")
    block: BaseException | None = None
    failed: list[BaseException] = []
    # This does not use nursery.start(), for a task that shields itself would never notice that its
    # start was cancelled.
    opened: list[trio.Nursery] = []
    ready = trio.Event()
    lifetime = trio.CancelScope(shield=True)

    @trio.lowlevel.enable_ki_protection
    async def serve() -> None:
        with lifetime:
            async with trio.open_nursery() as nursery:
                opened.append(nursery)
                ready.set()
                try:
                    await trio.sleep_forever()
                finally:
                    if not lifetime.cancel_called:  # a task has failed
                        around.cancel_scope.cancel()  # first, so that the block gets one error
                        broken()

    try:
        async with trio.open_nursery() as around:
            around.start_soon(serve)
            try:
                await ready.wait()
                yield opened[0]
            except BaseException as error:  # noqa: BLE001 - raised below, when the tasks have ended
                block = error
            finally:
                lifetime.cancel()
    except (BaseExceptionGroup, trio.Cancelled) as group:
        failed = [leaf for leaf in leaves(group) if not isinstance(leaf, trio.Cancelled)]
        if block is None and not failed:
            block = next(leaves(group))  # it was cancelled while the tasks ended
    # Outside of the handler, so that the group does not become the context of its member.
    if failed and block is not None:
        # A task that fails cancels the block. That the block was cancelled is no further error.
        failed[:0] = [leaf for leaf in leaves(block) if not isinstance(leaf, trio.Cancelled)]
    if len(failed) > 1:
        raise BaseExceptionGroup("errors of a block and of the tasks behind it", failed)
    only = failed[0] if failed else block
    if only is not None:
        raise only


class Protected(AbstractAsyncContextManager[_ResultT]):
    """A context manager whose entry and exit Ctrl-C interrupts only where they wait.

    One made by ``asynccontextmanager`` cannot see to that: Ctrl-C may come in ``contextlib``, and
    leave the generator with its nurseries open. The block itself is not protected.
    """

    def __init__(self, manager: AbstractAsyncContextManager[_ResultT]) -> None:
        self._manager = manager

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> _ResultT:
        return await self._manager.__aenter__()

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        return await self._manager.__aexit__(kind, error, traceback)


async def each_at_once(
    function: Callable[[_ItemT], Awaitable[_ResultT]], items: Iterable[_ItemT]
) -> list[_ResultT]:
    """Call a function with all items at once, and return the results in their order.

    The first error cancels the other calls, and is raised as it is. Several may come at once,
    mostly for the same reason, and one is enough to tell.
    """
    results: dict[int, _ResultT] = {}
    failed: list[Exception] = []

    @trio.lowlevel.enable_ki_protection  # or Ctrl-C would come out in a group
    async def call(index: int, item: _ItemT) -> None:
        try:
            results[index] = await function(item)
        except Exception as error:  # noqa: BLE001 - raised below
            failed.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for index, item in enumerate(items):
            nursery.start_soon(call, index, item)
    if failed:
        raise failed[0]
    return [results[index] for index in range(len(results))]


async def take_arrivals(tasks: int = 1) -> None:
    """Let other tasks take what has arrived on sockets by now. Call this before blaming a peer.

    If this process was held up, a timeout wakes it although the answer has long been there.

    Args:
        tasks: through how many tasks, one after the other, an answer must pass.
    """
    for _ in range(1 + tasks):  # in the first pass, trio asks the system
        await trio.lowlevel.checkpoint()


@contextmanager
def unwrapped() -> Iterator[None]:
    """Raise a single error of a ``with`` block without the groups that nurseries put around it."""
    only: BaseException | None = None
    try:
        yield
    except BaseExceptionGroup as group:
        errors = [leaf for leaf in leaves(group) if not isinstance(leaf, trio.Cancelled)]
        if len({id(error) for error in errors}) != 1:  # the same one may end several tasks
            raise
        only = errors[0]
    # Outside of the handler, so that the group does not become the context of its member.
    if only is not None:
        raise only


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors in a group and in the groups inside it. Yield any other error itself."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error
