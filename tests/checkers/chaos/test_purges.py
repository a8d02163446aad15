"""The workload of the purges raises no false alarm."""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

from paxoskv import KV, Entry, open_kv, open_local_cluster
from tests.support.waiting import eventually

from .purges import Purges


async def test_a_job_may_find_its_tombstone_written(monkeypatch: pytest.MonkeyPatch) -> None:
    delete, results, violations = KV.delete, [], []
    async with open_local_cluster() as cluster, open_kv(cluster.addresses) as rival:

        async def delete_too_late(kv: KV, key: str, ver: int | None = None) -> Entry | None:
            await delete(rival, key, ver)
            results.append(await delete(kv, key, ver))
            return results[-1]

        monkeypatch.setattr(KV, "delete", delete_too_late)
        connect = partial(open_kv, cluster.addresses)
        purges = Purges(Random(0), connect, violations.append, Counter())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(purges.run)
            await eventually(lambda: None in results)
            nursery.cancel_scope.cancel()
        await purges.finish()
    assert not violations
