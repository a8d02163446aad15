"""`paxoskv transact`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest
import trio

import paxoskv
from paxoskv import Put, Unavailable
from paxoskv.client.client import Client
from paxoskv.sync import KV, LocalCluster, open_kv

from .shell import Done, command

Run = Callable[[str], Done]


@pytest.fixture
def kv(paxoskv_cluster: LocalCluster) -> Iterator[KV]:
    with open_kv(paxoskv_cluster.addresses) as kv:
        kv.put("stock", 20)
        kv.put("cart", ["tea"])
        yield kv


@pytest.fixture
def run(paxoskv_cluster: LocalCluster) -> Run:
    return lambda words: command("transact", *shlex.split(words), cluster=paxoskv_cluster.addresses)


def stored(kv: KV) -> dict[str, Any]:
    return {entry.key: entry.val for entry in kv.scan()}


UNCHANGED = {"stock": 20, "cart": ["tea"]}


def test_it_writes_all_and_prints_what_it_has_written(kv: KV, run: Run) -> None:
    conditions = "--if stock 0 --if-missing order --if-missing other"
    done = run(f"""{conditions} --put stock -5 --put order '"paid"' --delete cart --delete none""")
    assert done.code == 0
    assert done.json == [
        {"key": "stock", "ver": kv.get("stock").ver, "val": -5},
        {"key": "order", "ver": kv.get("order").ver, "val": "paid"},
        {"key": "cart", "ver": kv.latest("cart").ver, "val": None, "deleted": True},
    ]
    assert stored(kv) == {"stock": -5, "order": "paid"}
    assert run("--if-missing cart --put a 1.10 --string").json[0]["val"] == "1.10"


@pytest.mark.parametrize(
    ("condition", "reason"),
    [
        ("--if stock 1", "'stock' is at version 0, not at version 1"),
        ("--if none 0", "'none' is missing"),
        ("--if stock 0 --if-missing cart", "'cart' has a value"),
    ],
)
def test_a_false_condition_names_its_key(kv: KV, run: Run, condition: str, reason: str) -> None:
    done = run(f"{condition} --put stock 0 --delete cart")
    assert (done.code, done.output, reason in done.error) == (3, b"", True)
    assert stored(kv) == UNCHANGED


@pytest.mark.parametrize(
    ("words", "code", "reason"),
    [
        ("", 2, "at least one"),
        ("--put stock 1 --put stock 2", 2, "only one --put or --delete for 'stock'"),
        ("--put stock 1 --delete stock", 2, "only one"),
        ("--delete cart --put stock 1.10", 2, "--string"),
        ("--delete cart --put stock -", 2, "--string"),
        ("--put stock --delete cart", 2, "extra argument"),
        ("--put stock --jsno", 2, "looks like an option"),
        ("--delete cart --if-missing --keep-ttl", 2, "missing before --keep-ttl"),
        ("--put stock --timeout=1 --string", 2, "missing before --timeout"),
        ("--if stock x --delete cart", 2, "--if"),
        (" ".join(f"--delete k{number}" for number in range(129)), 6, "limit of 128"),
    ],
    ids=lambda each: str(each)[:40],
)
def test_a_mistake_writes_nothing(kv: KV, run: Run, words: str, code: int, reason: str) -> None:
    done = run(words)
    assert (done.code, reason in done.error) == (code, True)
    assert stored(kv) == UNCHANGED


def test_a_value_that_expires_needs_a_decision(kv: KV, run: Run) -> None:
    kv.put("stock", 20, ttl=600)
    refused = run("--delete cart --put stock 1")
    assert (refused.code, "--keep-ttl" in refused.error) == (2, True)
    assert stored(kv) == UNCHANGED
    assert run("--put stock 1 --put cart 2 --keep-ttl").json[0]["ttl"] == kv.get("stock").ttl == 600
    assert kv.get("cart").ttl is None
    assert run("--put stock 1 --no-keep-ttl").code == 0
    assert kv.get("stock").ttl is None


def test_a_held_lock_stays(kv: KV, run: Run) -> None:
    with kv.lock("lock", ttl=60) as held:
        for words in "--delete lock", "--put lock 1", "--put lock 1 --keep-ttl":
            done = run(words)
            assert (done.code, "is a lock that is in use" in done.error) == (6, True)
        assert not held.lost


def test_an_aborted_attempt_fails_no_condition(kv: KV, run: Run, paxoskv_cluster: Any) -> None:
    def lose_once(_: object) -> dict[str, Put] | None:
        if next(runs):
            return None
        rival.add("rival")
        return {"stock": Put(0), "none": Put(0)}

    runs = count()
    with open_kv(paxoskv_cluster.addresses) as rival:
        kv.transact([], lambda _: {"first": Put(1), "transaction": Put(1)})
        kv.transact(["stock", "rival"], lose_once)
    assert kv.get("stock").ver == 2
    assert run("--if none 0 --put stock 15").code == 3
    assert run("--if stock 0 --if stock 2 --if-missing none --put stock 15").code == 0


@pytest.mark.parametrize(
    ("outcome", "code", "reason"),
    [(None, 0, ""), (False, 4, "nothing was written"), (Unavailable(), 4, "may have been written")],
)
def test_an_unknown_outcome_is_settled(
    kv: KV, run: Run, monkeypatch: pytest.MonkeyPatch, outcome: Any, code: int, reason: str
) -> None:
    async def late(client: Client, key: str, *args: Any, **options: Any) -> Any:
        if options.get("is_decision") and not delays:
            delays.append(key)
            await trio.sleep(0.7)
        return await decide(client, key, *args, **options)

    async def settle(*_: object) -> bool:
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    kv.transact([], lambda _: {"first": Put(1), "transaction": Put(1)})
    kv.get("first")
    decide, delays = Client.decide_at_once, []
    monkeypatch.setattr("paxoskv.transactions._transaction.MIN_INTENT_TTL", 2)
    monkeypatch.setattr(Client, "decide_at_once", late)
    if outcome is not None:
        monkeypatch.setattr(paxoskv.KV, "settle", settle)
    done = run("--if stock 0 --put stock 15 --delete cart --timeout 0.5")
    assert (done.code, reason in done.error, len(delays)) == (code, True, 1)
    assert [each["ver"] for each in done.json] == ([] if code else [2, 2])
