"""`paxoskv delete`."""

from __future__ import annotations

import re

import pytest

import paxoskv
from paxoskv._base.gateway_keys import SESSIONS, TOKENS, Content
from paxoskv.client.client import Client
from paxoskv.sync import LocalCluster, open_kv
from tests.support.queues import OTHER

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
    page = Client.page

    async def racing_page(*arguments, **options):
        found = await page(*arguments, **options)
        async with paxoskv.open_kv(cluster) as kv:
            for key in KEYS:
                await kv.put(key, "renewed")
            await kv.delete("a/0")
            await kv.put("a/1", [OTHER], ttl=600)
        return found

    with monkeypatch.context() as patch:
        patch.setattr(Client, "page", racing_page)
        done = command("delete", "--prefix", "a/", cluster=cluster)
    assert (done.json[0]["deleted"], "left 1 key that" in done.error) == (5, True)
    assert keys(cluster) == ["a", "a/1", "a0"]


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


def test_what_running_programs_hold_remains_and_is_counted(cluster: list[str]) -> None:
    with open_kv(cluster) as kv:
        kv.put("b/cache", 1, ttl=600)
        kv.put("b/job", 1)
        kv.put("b/session", Content(b"", locks=1, session="s1").to_value())
        with kv.claim("b/job"), kv.keep("b/kept", 1), kv.lock("b/lock"), kv.semaphore("b/s", 1):
            dry = command("delete", "--prefix", "b/", "--dry-run", cluster=cluster)
            done = command("delete", "--prefix", "b/", cluster=cluster)
            left = [entry.key for entry in kv.scan("b/")]
    assert left == ["b/job#lock", "b/kept", "b/lock", "b/s/0", "b/session"]
    assert (done.code, done.json[0]["deleted"], dry.json[0]["deleted"]) == (0, 2, 2)
    assert re.findall("would delete '(.*)'", dry.error) == ["b/cache", "b/job"]
    assert "would leave 5 keys" in dry.error
    assert "left 5 keys" in done.error


def test_the_keys_of_the_gateway_remain(cluster: list[str]) -> None:
    own = [f"{SESSIONS}s", f"{TOKENS}t"]
    with open_kv(cluster) as kv:
        for key in (".a", *own, ".z"):
            kv.put(key, 0)
    done = command("delete", "--prefix", ".", cluster=cluster)
    assert (done.json[0]["deleted"], "left 2 keys that" in done.error) == (2, True)
    assert keys(cluster)[:3] == [*own, "a"]


def test_put_refuses_a_held_lock_and_delete_frees_it_by_its_name(cluster: list[str]) -> None:
    with open_kv(cluster) as kv:
        kv.put("lock", [OTHER], ttl=600)
    refused = command("put", "lock", "null", cluster=cluster)
    assert (refused.code, "'lock' is a lock that is in use" in refused.error) == (6, True)
    assert command("delete", "lock", cluster=cluster).code == 0
    assert "lock" not in keys(cluster)
