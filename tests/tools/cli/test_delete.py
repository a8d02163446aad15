"""`paxoskv delete --prefix`."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

import paxoskv
from paxoskv import KV, Entry
from paxoskv._base.gateway_keys import SESSIONS, TOKENS, Content
from paxoskv.sync import LocalCluster, open_kv

from .shell import command

KEYS = [f"a/{number}" for number in range(7)]


@pytest.fixture
def cluster(paxoskv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the addresses of a cluster that has several batches of keys."""
    monkeypatch.setattr("paxoskv.tools.cli._delete._BATCH_KEYS", 3)
    monkeypatch.setattr("paxoskv._base.progress.REPORT_INTERVAL", 0)
    with open_kv(paxoskv_cluster.addresses) as kv:
        for key in ("a", *KEYS, "a0"):
            kv.put(key, 0)
    return paxoskv_cluster.addresses


def keys(cluster: list[str]) -> list[str]:
    return command("scan", "--keys-only", cluster=cluster).output.decode().split()


def test_it_deletes_exactly_the_keys_with_the_prefix(cluster: list[str]) -> None:
    done = command("delete", "--prefix", "a/", cluster=cluster)
    assert (done.code, done.json) == (0, [{"prefix": "a/", "deleted": 7}])
    assert "deleted 6 keys so far" in done.error
    assert keys(cluster) == ["a", "a0"]
    again = command("delete", "--prefix", "a/", cluster=cluster, terminal="utf-8")
    assert (again.code, again.output) == (0, b'deleted 0 keys with the prefix "a/"\n')


def test_a_wildcard_that_finds_nothing_is_explained(cluster: list[str]) -> None:
    done = command("delete", "--prefix", "a/*", cluster=cluster)
    assert (done.code, done.json) == (0, [{"prefix": "a/*", "deleted": 0}])
    assert "* is not a wildcard" in done.error


def test_an_empty_or_ambiguous_prefix_is_refused(cluster: list[str]) -> None:
    for args in (["--prefix", ""], ["a", "--prefix", "a/"], ["--prefix=a/", "--prefix=a"], []):
        assert command("delete", *args, cluster=cluster).code == 2
    assert len(keys(cluster)) == 9


def test_keys_that_change_after_the_scan(
    cluster: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    scan = KV.scan

    async def racing_scan(kv: KV, prefix: str) -> AsyncIterator[Entry]:
        async for entry in scan(kv, prefix):
            await kv.put(entry.key, "renewed")
            if entry.key == "a/0":
                await kv.delete(entry.key)
            yield entry

    with monkeypatch.context() as patch:
        patch.setattr(KV, "scan", racing_scan)
        assert command("delete", "--prefix", "a/", cluster=cluster).json[0]["deleted"] == 6
    assert keys(cluster) == ["a", "a0"]


def test_an_outage_says_how_to_finish() -> None:
    done = command("delete", "--prefix", "a/", "--timeout", "0.1", cluster=["127.0.0.1:1"])
    assert (done.code, done.output) == (4, b"")
    assert "at least 0 keys; run it again" in done.error


def test_a_dry_run_names_the_keys_and_deletes_nothing(cluster: list[str]) -> None:
    done = command("delete", "--prefix", "a/", "--dry-run", cluster=cluster)
    assert done.json == [{"prefix": "a/", "deleted": 7, "dry_run": True}]
    assert done.error.splitlines() == [f"would delete {key!r}" for key in KEYS]
    assert command("delete", "a", "--dry-run", cluster=cluster).code == 2
    assert len(keys(cluster)) == 9


@pytest.mark.real_time
async def test_a_permit_is_called_a_lock_and_a_waiting_list_is_not(
    paxoskv_cluster: LocalCluster,
) -> None:
    addresses = paxoskv_cluster.addresses
    async with paxoskv.open_kv(addresses) as kv, trio.open_nursery() as nursery:

        async def use(owner: str) -> None:
            async with kv.semaphore("a/s", 1, ttl=600, owner=owner):
                await trio.sleep_forever()

        for owner, key in ("holder", "a/s/0"), ("waiter", "a/s#waiters-1"):
            nursery.start_soon(use, owner)
            await anext(kv.watch(key))
        preview = partial(command, "delete", "--prefix", "a/", "--dry-run", cluster=addresses)
        async with kv.lock("a/s#waiters-2", ttl=600, owner="namesake"):
            done = await trio.to_thread.run_sync(preview)
        nursery.cancel_scope.cancel()
    assert done.error.splitlines() == [
        "would delete 'a/s#waiters-1'",
        "would delete 'a/s#waiters-2', a lock held by 'namesake'",
        "would delete 'a/s/0', a lock held by 'holder'",
    ]


def test_held_locks_are_named_even_if_taken_after_the_scan(
    cluster: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    scan = KV.scan
    with open_kv(cluster) as kv:
        with kv.lock("a/lock", ttl=600, owner="me"):
            queue = kv.get("a/lock").val
        kv.put("a/lock", queue, ttl=600)
        kv.put("a/session", Content(b"", locks=1, session="s1").to_value())

    async def racing_scan(kv: KV, prefix: str) -> AsyncIterator[Entry]:
        async for entry in scan(kv, prefix):
            if entry.key == "a/0":
                await kv.put(entry.key, queue, ttl=600)
            yield entry

    dry = command("delete", "--prefix", "a/", "--dry-run", cluster=cluster)
    assert "'a/lock', a lock held by 'me'" in dry.error
    monkeypatch.setattr(KV, "scan", racing_scan)
    done = command("delete", "--prefix", "a/", cluster=cluster)
    assert done.json[0]["deleted"] == 9
    assert sorted(re.findall("deleting '(.*)', a lock", done.error)) == [
        "a/0",
        "a/lock",
        "a/session",
    ]


def test_the_keys_of_the_gateway_remain(cluster: list[str]) -> None:
    own = [f"{SESSIONS}s", f"{TOKENS}t"]
    with open_kv(cluster) as kv:
        for key in (".a", *own, ".z"):
            kv.put(key, 0)
    done = command("delete", "--prefix", ".", cluster=cluster)
    assert (done.json[0]["deleted"], done.error.count("left alone")) == (2, 1)
    assert keys(cluster)[:3] == [*own, "a"]
