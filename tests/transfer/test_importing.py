"""An import while others write, and when the outcome of a write is unknown."""

from __future__ import annotations

from collections import Counter

import pytest

from paxoskv import Compacted, Entry, Unavailable, open_kv, open_local_cluster
from paxoskv.transfer.importing import MAX_ATTEMPTS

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
async def test_a_value_that_is_written_after_the_read_is_respected(clients, missing, ttl):
    kv, other = clients
    lookup = kv._client._lookup

    async def overtaken(*args, **options):
        found = await lookup(*args, **options)
        if found is None:
            await other.put("a", "theirs", ttl=ttl)
        return found

    kv._client._lookup = overtaken
    assert await import_values(kv, {"a": "ours"}, missing=missing) == Counter(skipped=1)
    assert await other.history("a") == [Entry("a", 0, "theirs", ttl=ttl)]


@pytest.mark.parametrize(
    ("settled", "outcome", "values"),
    [(True, "created", ["ours"]), (False, "replaced", [0, "ours"]), (None, "skipped", [0])],
)
async def test_an_unknown_outcome_is_settled(clients, settled, outcome, values):
    kv, other = clients
    append = kv._client.append

    async def time_out_once(name, key, compute):
        kv._client.append = append
        await (append(name, key, compute) if settled else other.put(key, 0))
        raise Unavailable("no quorum", Entry(key, 0, "ours"))

    async def settle(error):
        if settled is None:
            raise Compacted(error.maybe)
        return settled

    kv._client.append, kv.settle = time_out_once, settle
    assert await import_values(kv, {"a": "ours"}) == Counter({outcome: 1})
    assert [entry.val for entry in await other.history("a")] == values


async def test_r12_a_write_is_not_retried_for_ever(clients):
    kv, _ = clients
    attempts = []

    async def time_out(name, key, compute):
        attempts.append(key)
        raise Unavailable("no quorum", Entry(key, 0, "ours"))

    kv._client.append = time_out
    with pytest.raises(Unavailable):
        await import_values(kv, {"a": "ours"})
    assert len(attempts) == MAX_ATTEMPTS
