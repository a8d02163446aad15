"""A write stores the value that it was given, although the program changes it during the call."""

import asyncio
import sys
import threading
from collections import OrderedDict
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta, tzinfo

import pytest

from paxoskv import Put, aio, sync
from paxoskv._base.tasks import map_concurrently
from paxoskv.values import decode_value, encode_value
from tests.support.expiring import expiring

KEYS = "a", "b", "c", "d"
WRITES = {
    "put": lambda kv, key, val: kv.put(key, val),
    "create": lambda kv, key, val: kv.create(key, val),
    "set": lambda kv, key, val: kv.set(key, 0, val, exclusive=False),
    "exclusive": lambda kv, key, val: kv.set(key, 0, val),
    "propose": lambda kv, key, val: kv.propose(key, 0, val),
}
UPDATES = {
    "update": lambda kv, key, val: kv.update(key, lambda _: val),
    "modify": lambda kv, key, val: kv.modify(key, lambda _: Put(val)),
}


async def write_shared(kv, name, shared, key):
    shared[:] = key.encode()
    await WRITES[name](kv, key, shared)
    assert bytes((await kv.get(key)).val) == key.encode()


@pytest.mark.parametrize("name", WRITES)
async def test_on_trio_a_write_takes_its_value_before_it_yields(autojump_clock, name):
    shared = []
    async with expiring() as (_, kv):
        await map_concurrently(lambda key: write_shared(kv, name, shared, key), KEYS)


@pytest.mark.parametrize("kind", [list, bytearray])
@pytest.mark.parametrize("name", WRITES)
def test_on_asyncio_a_write_takes_its_value_before_it_yields(paxoskv_cluster, name, kind):
    async def main(shared):
        async with aio.connect(paxoskv_cluster.addresses, timeout=30) as kv:
            await asyncio.gather(*(write_shared(kv, name, shared, key) for key in KEYS))

    asyncio.run(main(kind()))


class Observed(list):
    """Records which threads read it."""

    def __init__(self):
        self.readers = []

    def __iter__(self):
        self.readers.append(threading.current_thread())
        return super().__iter__()


@pytest.mark.parametrize("name", WRITES)
def test_a_blocking_write_reads_its_value_once_in_the_caller(paxoskv_cluster, name):
    with sync.connect(paxoskv_cluster.addresses, timeout=30) as kv:
        WRITES[name](kv, "k", value := Observed())
    assert value.readers == [threading.current_thread()]


@pytest.mark.parametrize("api", [sync, aio])
def test_kept_values_are_read_once_in_the_caller(paxoskv_cluster, api):
    async def main():
        async with kv, block as held:
            await held.set(second)

    kv = api.connect(paxoskv_cluster.addresses, timeout=30)
    first, second = Observed(), Observed()
    block = kv.keep("k", first)
    assert first.readers
    if api is aio:
        asyncio.run(main())
    else:
        with kv, block as held:
            held.set(second)
    assert first.readers == second.readers == [threading.current_thread()]


@pytest.mark.parametrize(
    "change",
    [list.clear, lambda items: items.append(()), lambda items: items.append(items)],
    ids=["shrinks", "gets a tuple", "gets a cycle"],
)
def test_a_list_that_changes_while_it_is_encoded_is_stored_as_it_was(change):
    class Meddling(tzinfo):
        def utcoffset(self, _):
            change(items)
            data.clear()
            return timedelta()

    data = bytearray(b"x")
    items = [data, datetime(2030, 1, 1, tzinfo=Meddling()), 2]
    assert decode_value(encode_value(items)) == [b"x", datetime.fromisoformat("2030-01-01T00Z"), 2]


@contextmanager
def changing(events, index):
    """Let another thread keep changing the lengths of a list and a dict."""

    def change():
        while not done.wait(0.0001):
            index[str(len(events))] = [0]
            events.append([len(events)])
            if len(events) == 1500:
                del events[1000:]
                index.clear()

    done, interval = threading.Event(), sys.getswitchinterval()
    thread = threading.Thread(target=change)
    thread.start()
    sys.setswitchinterval(1e-5)
    try:
        yield
    finally:
        sys.setswitchinterval(interval)
        done.set()
        thread.join()


@pytest.mark.parametrize("kind", [dict, OrderedDict])
def test_whatever_a_thread_changes_the_stored_value_can_be_read(paxoskv_cluster, kind):
    events, index = [[number] for number in range(1000)], kind()
    refusals = () if kind is dict else (ValueError, RuntimeError)
    with sync.connect(paxoskv_cluster.addresses, timeout=30) as kv, changing(events, index):
        for name, write in (WRITES | UPDATES).items():
            written = None
            with suppress(*refusals):
                written = write(kv, name, [events, index])
                stored, _ = written.val
                assert stored == [[number] for number in range(len(stored))]
            assert kv.get(name) == written
