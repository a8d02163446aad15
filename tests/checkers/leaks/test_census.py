"""The census finds a planted leak of each kind, and accepts a cache that fills up."""

from __future__ import annotations

import os
import threading
from collections import deque
from contextlib import ExitStack

import pytest
import trio

from .census import leaked


def an_object(stack):
    stack.callback(int)


def a_descriptor(stack):
    stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))


def a_thread(stack):
    thread = threading.Timer(600, int)
    thread.start()
    stack.callback(thread.join)
    stack.callback(thread.cancel)


@pytest.mark.parametrize(
    ("leak", "kind"),
    [(an_object, "objects"), (a_descriptor, "descriptors"), (a_thread, "threads")],
)
async def test_a_leak_is_found(leak, kind):
    async def use(_):
        leak(stack)

    with ExitStack() as stack:
        assert kind in await leaked(use, 8, trio.sleep)


@pytest.mark.parametrize(("limit", "expected"), [(100, []), (None, ["objects"])])
async def test_one_string_for_each_use_is_a_leak_unless_it_has_a_limit(limit, expected):
    cache = deque(maxlen=limit)

    async def use(index):
        cache.append(f"key {index}")

    assert [*await leaked(use, 64, trio.sleep)] == expected
