"""Ctrl-C is never lost, wherever it comes, and leaves no client hanging."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from types import FrameType
from typing import Any, NoReturn

import pytest
import trio

from paxoskv import KV, aio, open_kv, sync
from paxoskv.values import decode_value, encode_value
from paxoskv.wire.frames import encode_requests
from tests.tiers import sizes

from .interrupts import PATIENCE, AlarmError, Interrupts, ctrl_c, raised, returns

TTL = 600  # so only a lock that was freed is free

# An interrupt between making a coroutine and awaiting it is harmless.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


class Rows(list[Any]):
    """A subclass of list, which cbor2 treats differently."""


VALUE = {"a": [1, Rows([2**80]), datetime(2020, 1, 2, tzinfo=UTC)]}


def alarm(_: FrameType) -> NoReturn:
    raise AlarmError


def sigint(frame: FrameType) -> None:
    """Call the handler that is installed, which on trio may put the interrupt off."""
    handler = signal.getsignal(signal.SIGINT)
    assert callable(handler)
    handler(signal.SIGINT, frame)


def collect(interrupts: Interrupts) -> None:
    """End a block that ``contextlib`` was entering or leaving. Only the garbage collector can."""
    if "GeneratorContextManager" in interrupts.at:
        gc.collect()


@pytest.fixture(scope="module")
def addresses() -> Iterator[list[str]]:
    with sync.open_local_cluster(1) as cluster:
        with sync.open_kv(cluster.addresses) as kv:
            kv.put("a", 0)
        yield cluster.addresses


# --- CBOR --------------------------------------------------------------------------------


@pytest.mark.parametrize(("handler", "kind"), [(ctrl_c, KeyboardInterrupt), (alarm, AlarmError)])
def test_encoding_and_decoding_a_value_lose_no_interrupt(
    handler: Callable[[FrameType], None], kind: type[BaseException]
) -> None:
    assert decode_value(encode_value(VALUE)) == VALUE
    for _ in (interrupts := Interrupts(handler)):
        with raised(interrupts, kind), interrupts.armed():
            decode_value(encode_value(VALUE))


def test_a_value_has_the_same_bytes_on_trio_and_elsewhere() -> None:
    async def encode() -> bytes:
        return encode_value(VALUE)

    assert trio.run(encode) == encode_value(VALUE)


def test_encoding_on_trio_loses_no_ctrl_c() -> None:
    async def encode() -> None:
        with interrupts.armed():
            encode_requests(1, [(0, "key", encode_value([[1]]))])

    for _ in (interrupts := Interrupts(sigint)):
        with raised(interrupts):
            trio.run(encode)


# --- threads -----------------------------------------------------------------------------


def hold_a_lock(kv: sync.KV) -> None:
    with kv.lock("lock", ttl=TTL):
        kv.get("a")


def keep_a_value(kv: sync.KV) -> None:
    with kv.keep("a", [1]):
        pass


@pytest.mark.heavy
@pytest.mark.parametrize("share", sizes(0.1, 1.0))
@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda kv: kv.put("a", 1), id="put"),
        pytest.param(lambda kv: kv.update("a", lambda _: [1]), id="update"),
        pytest.param(lambda kv: [*kv.scan("a")], id="scan"),
        pytest.param(lambda kv: next(kv.watch("a")), id="watch"),
        hold_a_lock,
        keep_a_value,
    ],
)
def test_a_client_for_threads_goes_on(
    share: float, addresses: list[str], use: Callable[[sync.KV], Any]
) -> None:
    def go_on() -> None:
        kv.put("a", 2)
        if use is hold_a_lock:
            hold_a_lock(kv)

    with sync.open_kv(addresses, timeout=PATIENCE) as kv:
        use(kv)
        for _ in (interrupts := Interrupts(ctrl_c, share=share)):
            with raised(interrupts), interrupts.armed():
                use(kv)
            returns(go_on, interrupts.at)
            kv.get("a")  # this thread is in no block any more


def no_new_threads(before: list[threading.Thread], at: str) -> None:
    for thread in {*threading.enumerate()} - {*before}:
        thread.join(PATIENCE)
        assert not thread.is_alive(), f"a thread is left after an interrupt at {at}"


@pytest.mark.parametrize("share", sizes(0.1, 1.0))
def test_opening_and_closing_leave_no_thread(share: float, addresses: list[str]) -> None:
    before = threading.enumerate()
    for _ in (interrupts := Interrupts(ctrl_c, share=share)):
        opening = [sync.open_kv(addresses)]  # `with` alone refers to it, as it usually does
        with raised(interrupts), interrupts.armed(), opening.pop():
            pass
        collect(interrupts)
        no_new_threads(before, interrupts.at)


# --- trio --------------------------------------------------------------------------------


async def lock_in_a_task(kv: Any) -> None:
    async with kv.lock("lock", ttl=TTL):
        pass


def unprotected(_: FrameType) -> bool:
    """Select where trio raises Ctrl-C at once. Elsewhere it waits for a checkpoint."""
    return not trio.lowlevel.currently_ki_protected()


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda kv: kv.put("a", [1]), id="put"),
        pytest.param(lambda kv: kv.update("a", lambda _: 1), id="update"),
        pytest.param(lambda kv: anext(kv.scan("a")), id="scan"),
        pytest.param(lambda kv: anext(kv.watch("a")), id="watch"),
        pytest.param(lambda kv: anext(kv.watch_prefix("a")), id="watch_prefix"),
        lock_in_a_task,
    ],
)
def test_a_client_on_trio_goes_on(
    addresses: list[str], use: Callable[[KV], Awaitable[object]]
) -> None:
    async def main() -> None:
        async with open_kv(addresses, timeout=PATIENCE) as kv:
            await use(kv)
            for _ in (interrupts := Interrupts(sigint, unprotected)):
                with raised(interrupts), interrupts.armed():
                    await use(kv)
                    await trio.lowlevel.checkpoint()
                with trio.fail_after(PATIENCE):
                    await use(kv)

    trio.run(main)


def test_trio_run_ends_with_the_interrupt_itself(addresses: list[str]) -> None:
    async def main() -> None:
        with interrupts.armed():
            async with open_kv(addresses):
                pass

    for _ in (interrupts := Interrupts(sigint, unprotected)):
        with raised(interrupts):
            trio.run(main)


@pytest.mark.real_time  # the members run in another thread
async def test_the_function_of_an_update_is_not_protected(addresses: list[str]) -> None:
    async with open_kv(addresses, timeout=PATIENCE) as kv:
        entry = await kv.update("a", lambda _: trio.lowlevel.currently_ki_protected())
    assert entry.val is False


# --- asyncio -----------------------------------------------------------------------------


def in_a_task(_: FrameType) -> bool:
    return asyncio.current_task() is not None


@pytest.mark.heavy
@pytest.mark.parametrize("share", sizes(0.1, 1.0))
@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda kv: kv.update("a", lambda _: 1), id="update"),
        pytest.param(lambda kv: anext(kv.watch("a")), id="watch"),
        lock_in_a_task,
    ],
)
def test_a_client_for_asyncio_goes_on(
    share: float, addresses: list[str], use: Callable[[aio.KV], Awaitable[object]]
) -> None:
    async def main() -> None:
        async with aio.open_kv(addresses, timeout=PATIENCE) as kv:
            await use(kv)
            for _ in (interrupts := Interrupts(ctrl_c, in_a_task, share)):
                with raised(interrupts), interrupts.armed():
                    await use(kv)
                done, _ = await asyncio.wait([asyncio.ensure_future(use(kv))], timeout=PATIENCE)
                assert done, f"it hangs after an interrupt at {interrupts.at}"
                done.pop().result()

    asyncio.run(main())


@pytest.mark.parametrize("share", sizes(0.1, 1.0))
def test_asyncio_run_ends_and_leaves_no_thread(share: float, addresses: list[str]) -> None:
    async def main() -> None:
        opening = [aio.open_kv(addresses)]
        with interrupts.armed():
            async with opening.pop():
                pass

    before = threading.enumerate()
    for _ in (interrupts := Interrupts(ctrl_c, share=share)):
        with raised(interrupts):
            asyncio.run(main())
        no_new_threads(before, interrupts.at)
