"""Blocks that an event loop cannot serve: blocking ones, and those whose task has ended."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    ExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from typing import Any

import pytest
import trio

from paxoskv import LeaseLost, LockTimeout, WaitCancelled, aio, sync
from paxoskv.sync import LocalCluster
from tests.support.waiting import until

from .apis import BLOCKS, in_asyncio, pass_on

pytestmark = pytest.mark.timeout(60)

LONG = 600
BLOCKED = "blocks the event loop, so its tasks cannot release their locks, which may deadlock"


@pytest.fixture
def kv(paxoskv_cluster: LocalCluster) -> Iterator[sync.KV]:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        kv.put("jobs/1", 1)
        yield kv


@pytest.fixture(params=["asyncio", "trio"])
def while_held(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Call a function in a task of a loop, while one other task is inside each of some blocks."""
    library: Any = asyncio if request.param == "asyncio" else trio

    async def main(blocks: list[Any], function: Callable[[], object]) -> None:
        entered, done = [], library.Event()

        async def hold(block: Any) -> None:
            with block:
                entered.append(block)
                await done.wait()

        async with asyncio.TaskGroup() if library is asyncio else trio.open_nursery() as tasks:
            for block in blocks:
                if library is asyncio:
                    tasks.create_task(hold(block))
                else:
                    tasks.start_soon(hold, block)
            while len(entered) < len(blocks):
                await library.sleep(0)
            function()
            done.set()

    if library is asyncio:
        return lambda *args: asyncio.run(main(*args))
    return lambda *args: trio.run(main, *args)


def enter(block: Any) -> None:
    with block:
        pass


def time_out(block: Any) -> None:
    with pytest.raises(LockTimeout):
        enter(block)


@contextmanager
def wrapped(block: Any) -> Iterator[None]:
    with block:
        yield


# --- a blocking wait in an event loop ----------------------------------------------------


@pytest.mark.parametrize(
    ("new", "holders"),
    [
        pytest.param(lambda kv: kv.lock("a"), 1, id="lock"),
        pytest.param(lambda kv: wrapped(kv.namespaced("x/").lock("a")), 1, id="wrapped"),
        pytest.param(lambda kv: kv.semaphore("a", 1), 1, id="one permit"),
        pytest.param(lambda kv: kv.semaphore("a", 3), 3, id="three permits"),
    ],
)
def test_a_certain_deadlock_raises(kv: sync.KV, while_held: Any, new: Any, holders: int) -> None:
    def second_request() -> None:
        with pytest.raises(RuntimeError, match=r"'a' blocks the event loop.* paxoskv\.aio"):
            enter(new(kv))

    while_held([new(kv) for _ in range(holders)], second_request)
    enter(new(kv))


@pytest.mark.parametrize("held", ["a", "b"], ids=["the same lock", "another lock"])
def test_a_cancelled_block_does_not_wait_and_so_cannot_deadlock(
    kv: sync.KV, while_held: Any, held: str, caplog: pytest.LogCaptureFixture
) -> None:
    def second_request() -> None:
        with pytest.raises(WaitCancelled):
            enter(block)

    block = kv.lock("a")
    block.cancel()
    while_held([kv.lock(held)], second_request)
    kv.close()  # which writes any pending warning
    assert BLOCKED not in caplog.text


def test_a_decorated_function_raises_too(kv: sync.KV, while_held: Any) -> None:
    def second_request() -> None:
        with pytest.raises(RuntimeError, match=r"paxoskv\.aio"):
            lock(lambda: pytest.fail("it has the lock twice"))()

    lock = kv.lock("a")
    while_held([lock], second_request)


@pytest.mark.parametrize(
    ("held", "wanted"),
    [
        pytest.param(lambda kv: kv.lock("a"), lambda kv: kv.lock("b"), id="another lock"),
        pytest.param(*[lambda kv: kv.semaphore("a", 2)] * 2, id="a free permit"),
        pytest.param(*[lambda kv: kv.claim("jobs/")] * 2, id="another job"),
    ],
)
def test_a_wait_that_can_end_works_and_warns_once(
    kv: sync.KV, while_held: Any, held: Any, wanted: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def requests() -> None:
        for _ in range(2):
            kv.put("jobs/2", 2)
            enter(wanted(kv))

    while_held([held(kv)], requests)
    assert caplog.text.count(BLOCKED) == 1


def test_a_limited_wait_runs_out(
    kv: sync.KV, while_held: Any, caplog: pytest.LogCaptureFixture
) -> None:
    while_held([kv.lock("a")], lambda: time_out(kv.lock("a", wait=0.01)))
    assert BLOCKED in caplog.text


def test_what_cannot_deadlock_is_silent(
    kv: sync.KV, while_held: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def nested() -> None:
        with ExitStack() as stack, kv.lock("a"):
            stack.enter_context(kv.lock("b"))
            enter(kv.lock("c"))

    while_held([kv.keep("alive", 1)], nested)
    while_held([kv.lock("a")], lambda: enter(kv.keep("alive", 1)))
    while_held([kv.lock("a")], lambda: time_out(kv.lock("a", wait=0)))
    assert not caplog.text


def once_queued(kv: sync.KV, contenders: int, function: Callable[[], object]) -> threading.Thread:
    """Start a thread that calls a function when the lock "a" has that many contenders."""

    def run() -> None:
        until(lambda: len(kv.contenders("a")) == contenders)
        function()

    thread = threading.Thread(target=run)
    thread.start()
    return thread


@pytest.mark.parametrize("is_own_task", [False, True])
@pytest.mark.parametrize("holder", ["stack", "generator"])
@in_asyncio
async def test_a_block_that_a_thread_may_end_is_waited_for(
    kv: sync.KV, holder: str, is_own_task: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def take() -> None:
        stack.enter_context(kv.lock("a") if holder == "stack" else wrapped(kv.lock("a")))

    stack = ExitStack()
    await (take() if is_own_task else asyncio.create_task(take()))
    thread = once_queued(kv, 2, stack.close)
    enter(kv.lock("a"))
    thread.join()
    assert BLOCKED in caplog.text


@pytest.mark.parametrize("is_in_loop", [False, True])
def test_a_task_of_another_loop_is_waited_for(
    kv: sync.KV, is_in_loop: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> None:
        with kv.lock("a"):
            await asyncio.sleep(0.01)

    async def wait() -> None:
        enter(kv.lock("a"))

    loop = asyncio.new_event_loop()
    task = loop.create_task(hold())
    loop.call_soon(loop.stop)
    loop.run_forever()  # this thread takes the lock, and another one will release it
    thread = once_queued(kv, 2, lambda: loop.run_until_complete(task))
    if is_in_loop:
        asyncio.run(wait())
    else:
        enter(kv.lock("a"))
    thread.join()
    loop.close()
    assert task.done()
    assert not caplog.text


@pytest.mark.parametrize("state", ["holding", "waiting"])
@in_asyncio
async def test_a_block_of_the_asyncio_client_is_stopped_too(
    kv: sync.KV, paxoskv_cluster: LocalCluster, state: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> None:
        async with client.lock("a"):
            await asyncio.Event().wait()

    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as client:
        with ExitStack() as elsewhere:
            if ahead := state == "waiting":
                await asyncio.to_thread(elsewhere.enter_context, kv.lock("a"))
            task = asyncio.create_task(hold())
            await asyncio.to_thread(until, lambda: len(kv.contenders("a")) == ahead + 1)
            lock = kv.lock("a")
            thread = once_queued(kv, ahead + 2, lock.cancel)
            with pytest.raises(WaitCancelled):
                enter(lock)
            thread.join()
            task.cancel()
            await asyncio.wait([task])
    assert BLOCKED in caplog.text


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # nobody closes the loop
def test_a_forgotten_loop_is_collected_with_its_lock(kv: sync.KV) -> None:
    async def hold() -> None:
        with kv.lock("a", ttl=LONG):
            await asyncio.sleep(LONG)

    loop = asyncio.new_event_loop()
    task = weakref.ref(loop.create_task(hold()))
    loop.call_soon(loop.stop)
    loop.run_forever()
    del loop
    gc.collect()
    assert task() is None
    until(lambda: kv.contenders("a") == [])


# --- a block that outlives the task that has entered it ----------------------------------

ENTRIES = {
    "wait_for": lambda entry: asyncio.wait_for(entry, 30),
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "create_task": asyncio.create_task,
    "gather of wait_for": lambda entry: asyncio.gather(asyncio.wait_for(entry, 30)),
    "await": lambda entry: entry,
}


@pytest.mark.parametrize(
    ("entry", "block"),
    [*[(entry, "lock") for entry in ENTRIES], *[("gather", block) for block in [*BLOCKS][1:]]],
)
@in_asyncio
async def test_a_task_that_ends_with_the_entry_is_refused(
    paxoskv_cluster: LocalCluster, entry: str, block: str
) -> None:
    @asynccontextmanager
    async def wrapped() -> AsyncIterator[None]:
        async with BLOCKS[block](kv, LONG):
            yield

    makes_task = entry != "await" and (entry != "wait_for" or sys.version_info < (3, 12))
    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        for manager in BLOCKS[block](kv, LONG), wrapped():
            await kv.put("jobs/1", 1)
            refused = pytest.raises(RuntimeError, match="without wait_for, gather")
            async with AsyncExitStack() as stack:
                with refused if makes_task else nullcontext():
                    await ENTRIES[entry](stack.enter_async_context(manager))
                assert ([each.key async for each in kv.scan()] == ["jobs/1"]) == makes_task


@in_asyncio
async def test_a_block_that_ends_within_the_entry_of_a_resource_is_not_refused(
    paxoskv_cluster: LocalCluster,
) -> None:
    class Database:
        async def __aenter__(self) -> None:
            async with kv.lock("migration"):
                await kv.add("migrations")

        async def __aexit__(self, *_: object) -> None:
            pass

    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv, AsyncExitStack() as stack:
        await asyncio.gather(*[stack.enter_async_context(Database()) for _ in range(2)])
        assert (await kv.get("migrations")).val == 2


@in_asyncio
async def test_a_task_that_does_the_work_itself_is_not_refused(
    paxoskv_cluster: LocalCluster,
) -> None:
    @asynccontextmanager
    async def locked() -> AsyncIterator[None]:
        async with kv.lock("a"):
            yield

    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        for decorator in kv.lock("a"), locked():

            @decorator
            async def work() -> list[str]:
                return await kv.contenders("a")

            assert await asyncio.create_task(asyncio.wait_for(work(), 30))


@in_asyncio
async def test_a_task_that_passes_a_block_on_warns_once(
    paxoskv_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        for _ in range(2):
            async with AsyncExitStack() as stack:
                await asyncio.create_task(pass_on(stack, kv.lock("a")))
                await kv.put("work", 1)
    assert caplog.text.count("has ended, so a loss cancels nothing") == 1


@in_asyncio
async def test_the_warning_about_an_unfinished_generator_names_a_remedy_that_works(
    paxoskv_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def rows() -> AsyncIterator[int]:
        async with kv.lock("table"):
            yield 1

    async def first_row(around: Any) -> int:
        async with around(rows()) as each:
            return await anext(each)

    for around, warnings in (aclosing, 0), (nullcontext, 1):
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
            await asyncio.create_task(first_row(around))
            async with kv.lock("table", wait=30):
                pass
        assert caplog.text.count("async generator, close that with contextlib.aclosing") == warnings


@in_asyncio
async def test_its_loss_cancels_no_other_task(paxoskv_cluster: LocalCluster) -> None:
    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        stack = AsyncExitStack()
        (held,) = await asyncio.gather(pass_on(stack, kv.lock("a", ttl=1.5)))
        await kv.delete("a")
        assert await held.wait_lost(30)
        await kv.put("b", 1)
        with pytest.raises(LeaseLost):
            await stack.aclose()


@in_asyncio
async def test_a_task_keeps_nothing_of_its_past_blocks(
    paxoskv_cluster: LocalCluster, caplog: pytest.LogCaptureFixture
) -> None:
    def callbacks() -> int:
        return len(asyncio.current_task()._callbacks or ())

    async def work() -> None:
        before = callbacks()
        for _ in range(3):
            with suppress(LockTimeout):
                async with kv.lock("a"), kv.lock("a", wait=0):
                    pytest.fail("it has the lock twice")
        assert callbacks() == before

    async with aio.open_kv(paxoskv_cluster.addresses, timeout=30) as kv:
        await asyncio.create_task(work())
    assert not caplog.text
