"""Threads encode and decode large values one at a time, but never wait for ever."""

import os
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import trio

from paxoskv._base import gil
from paxoskv.values import QUICKLY_DECODED_BYTES, decode_valid, decode_value, encode_value

LARGE = [[0]] * QUICKLY_DECODED_BYTES
DATA = encode_value(LARGE)


@pytest.fixture
def threads(monkeypatch):
    monkeypatch.setattr(gil, "MAX_TURN_SECONDS", 60)
    with ThreadPoolExecutor(4) as threads:
        yield threads


def test_only_large_values_wait_for_their_turn(threads):
    with gil.ThreadTurn() as turn:
        turn.take()
        large = (
            threads.submit(encode_value, LARGE),
            *(threads.submit(decode, DATA) for decode in (decode_value, decode_valid)),
        )
        for quick in [1], bytes(len(DATA)):
            data = threads.submit(encode_value, quick).result(30)
            assert threads.submit(decode_value, data).result(30) == quick
        assert not wait(large, timeout=0.5).done
    assert [each.result(30) for each in large] == [DATA, LARGE, LARGE]


def test_a_thread_that_runs_trio_does_not_wait(threads):
    async def encode():
        return encode_value(LARGE)

    with gil.ThreadTurn() as turn:
        turn.take()
        assert threads.submit(trio.run, encode).result(30) == DATA


def test_a_thread_that_keeps_the_turn_is_passed_over(threads, monkeypatch):
    monkeypatch.setattr(gil, "MAX_TURN_SECONDS", 0.05)
    with gil.ThreadTurn() as turn:
        turn.take()
        assert threads.submit(encode_value, LARGE).result(30) == DATA


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_forked_child_does_not_wait_for_a_thread_of_its_parent(threads):
    def encode_in_child():
        if not (child := os.fork()):
            os._exit(encode_value(LARGE) != DATA)
        return os.waitpid(child, 0)[1]

    with gil.ThreadTurn() as turn:
        turn.take()
        assert threads.submit(encode_in_child).result(30) == 0
