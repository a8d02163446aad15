"""An import while others write, and when the outcome of a write is unknown."""

from __future__ import annotations

from collections import Counter

import pytest

from paxoskv import Entry, NoSpace, Unavailable, open_kv, open_local_cluster
from paxoskv.client._steps import look_up
from paxoskv.tools.transfer.importing import MAX_ATTEMPTS

from .files import import_values


@pytest.fixture
async def clients():
    async with (
        open_local_cluster() as cluster,
        open_kv(cluster.addresses, timeout=60) as kv,
        open_kv(cluster.addresses, timeout=60) as other,
    ):
        yield kv, other


@pytest.mark.parametrize(("missing", "ttl"), [(False, 600), (True, None)])
async def test_a_value_that_is_written_after_the_read_is_respected(
    clients, missing, ttl, monkeypatch
):
    kv, other = clients

    async def overtaken(shared, *args, **options):
        found = await look_up(shared, *args, **options)
        if found is None and shared is kv._client._contention:
            await other.put("a", "theirs", ttl=ttl)
        return found

    for module in "client", "_append":
        monkeypatch.setattr(f"paxoskv.client.{module}.look_up", overtaken)
    assert await import_values(kv, {"a": "ours"}, missing=missing) == Counter(skipped=1)
    assert await other.history("a") == [Entry("a", 0, "theirs", ttl=ttl)]


async def test_a_key_that_is_taken_for_new_is_respected(clients):
    kv, other = clients
    for ver in range(3):
        await other.put("leased", ver, ttl=600)
    await other.compact()
    await other.set("high", 1000, "theirs")
    for number, key in enumerate(["leased", "high"]):
        assert await import_values(kv, {f"new{number}": 0}) == Counter(created=1)
        before = await other.history(key)
        assert await import_values(kv, {key: "ours"}, missing=True) == Counter(skipped=1)
        assert await other.history(key) == before


@pytest.mark.parametrize(
    ("outcome", "values"), [("created", ["ours"]), ("replaced", [0, "ours"]), ("skipped", [0])]
)
async def test_after_an_unknown_outcome_it_decides_again(clients, outcome, values):
    kv, other = clients
    append = kv._client.append

    async def time_out_once(name, key, compute, **options):
        kv._client.append = append
        if outcome == "created":
            await append(name, key, compute)
        else:
            compute(None)
            await other.put(key, 0, ttl=600 if outcome == "skipped" else None)
        raise Unavailable("no quorum", Entry(key, 0, "ours"))

    kv._client.append = time_out_once
    assert await import_values(kv, {"a": "ours"}) == Counter({outcome: 1})
    assert [entry.val for entry in await other.history("a")] == values


async def test_r12_a_write_is_not_retried_for_ever(clients):
    kv, _ = clients
    attempts = []

    async def time_out(name, key, compute, **options):
        attempts.append(key)
        raise Unavailable("no quorum", Entry(key, 0, "ours"))

    kv._client.append = time_out
    with pytest.raises(Unavailable):
        await import_values(kv, {"a": "ours"})
    assert len(attempts) == MAX_ATTEMPTS


async def test_a_retry_that_finds_no_space_leaves_the_outcome_unknown(clients):
    kv, _ = clients
    ours = Entry("a", 0, "ours")
    errors = [Unavailable("no quorum", ours), NoSpace("the disks are full")]

    async def fail(name, key, compute, **options):
        compute(None)
        raise errors.pop(0)

    kv._client.append = fail
    with pytest.raises(Unavailable) as raised:
        await import_values(kv, {"a": "ours"})
    assert raised.value.maybe == ours
    assert isinstance(raised.value.__cause__, NoSpace)
