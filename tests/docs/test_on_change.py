"""The recipe ``on_change`` outlasts outages and failing callbacks, and its thread can be ended."""

from __future__ import annotations

import threading
from queue import SimpleQueue

import pytest

from paxoskv import Unavailable, sync
from tests.support.recipes import recipe

pytestmark = pytest.mark.heavy


def test_it_outlasts_outages_and_a_callback_that_fails(paxoskv_cluster, caplog):
    def changed(values):
        calls.put(values)
        raise ValueError("a bug in the callback")

    def end_the_outage():
        with pytest.raises(Unavailable):
            kv.with_timeout(0.3).get("flags/a")
        paxoskv_cluster.start(0)

    calls = SimpleQueue()
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        kv.put("flags/a", 1)
        paxoskv_cluster.stop(0)
        paxoskv_cluster.stop(1)
        recipe("on_change")(kv.with_timeout(0.05), "flags/", changed)
        end_the_outage()
        assert calls.get(timeout=30) == {"flags/a": 1}
        paxoskv_cluster.stop(0)
        end_the_outage()
        kv.delete("flags/a")
        assert calls.get(timeout=30) == {}
    assert "the callback for flags/ has failed" in caplog.messages


def test_a_change_during_a_call_gets_its_own_call(paxoskv_cluster, monkeypatch):
    def changed(values):
        if not values:
            seen = mirror.revision
            kv.put("flags/a", 1)
            mirror.wait(after=seen)
        calls.put(values)

    calls = SimpleQueue()
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        mirror = kv.mirror("flags/")
        monkeypatch.setattr(sync.KV, "mirror", lambda *_: mirror)
        recipe("on_change")(kv, "flags/", changed)
        assert [calls.get(timeout=30) for _ in range(2)] == [{}, {"flags/a": 1}]


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("closes_the_client", [False, True])
def test_its_thread_ends_quietly(paxoskv_cluster, monkeypatch, is_loaded, closes_the_client):
    calls, errors = SimpleQueue(), []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        if not is_loaded:
            paxoskv_cluster.stop(0)
            paxoskv_cluster.stop(1)
        before = {*threading.enumerate()}
        stop = recipe("on_change")(kv, "flags/", calls.put)
        (thread,) = (each for each in {*threading.enumerate()} - before if "follow" in each.name)
        if is_loaded:
            assert calls.get(timeout=30) == {}
        (kv.close if closes_the_client else stop)()
        thread.join(30)
        assert (thread.is_alive(), errors, calls.empty()) == (False, [], True)
