"""The census finds a planted leak of each kind, and accepts a cache that fills up."""

from __future__ import annotations

import os
import threading
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context

import pytest
import trio

from .census import leaked

pytestmark = pytest.mark.processes


def an_object(stack):
    stack.callback(int)


def a_descriptor(stack):
    stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))


def a_thread(stack):
    thread = threading.Timer(600, int)
    thread.start()
    stack.callback(thread.join)
    stack.callback(thread.cancel)


async def census_of_leak(leak):
    async def use(_):
        leak(stack)

    with ExitStack() as stack:
        return await leaked(use, 8, trio.sleep)


async def census_of_cache(limit):
    cache = deque(maxlen=limit)

    async def use(index):
        cache.append(f"key {index}")

    return await leaked(use, 64, trio.sleep)


def in_new_process(census, argument):
    """The planted leaks are so small that anything which pytest frees meanwhile can hide them."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(trio.run, census, argument).result()


@pytest.mark.parametrize(
    ("leak", "kind"),
    [(an_object, "objects"), (a_descriptor, "descriptors"), (a_thread, "threads")],
)
def test_a_leak_is_found(leak, kind):
    assert kind in in_new_process(census_of_leak, leak)


@pytest.mark.parametrize(("limit", "expected"), [(100, []), (None, ["objects"])])
def test_one_string_for_each_use_is_a_leak_unless_it_has_a_limit(limit, expected):
    assert [*in_new_process(census_of_cache, limit)] == expected
