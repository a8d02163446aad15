"""The manual's repair of a key about which the members disagree works as printed."""

from __future__ import annotations

import re
import sys

import pytest
import trio

from bench.harness.cluster import acceptor_processes
from paxoskv import KV, ProtocolError, open_kv
from paxoskv.paxos.messages import Commit, Instance
from paxoskv.values import encode_value

from .documents import ROOT, run

KEY, LOCK, VERSION = "orders/broken", "locks/broken", 4711


async def break_key(kv: KV, key: str) -> None:
    """Tell each member of another value, so that it does not matter which two answer first."""
    cluster, own = kv._whole.cluster, kv._whole.proposal(None)
    for value, link in enumerate(cluster.links.values()):
        commit = Commit(Instance(key, VERSION), own.id, own._replace(value=encode_value(value)))
        await cluster.ask(link, [commit], cluster.epoch.number)


@pytest.mark.processes
async def test_the_repair_of_a_broken_key(tmp_path, monkeypatch):
    page = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    section = page.split("## A key cannot be read\n")[1].split("\n## ")[0]
    for_value, deletion = re.findall(r"(?s)```sh\n(.*?)```", section)
    _, compaction = for_value.splitlines()
    for_lock = deletion.replace("/opt/paxoskv/bin/python", sys.executable) + compaction
    async with acceptor_processes(3) as members:
        addresses = [member.address for member in members]
        monkeypatch.setenv("PAXOSKV_CLUSTER", ",".join(addresses))
        async with open_kv(addresses, timeout=20) as kv:
            others = [f"{KEY}-too", "orders/other"]
            for key in others * 2:
                await kv.put(key, 0)
            for key, script in (KEY, for_value), (LOCK, for_lock.replace(KEY, LOCK)):
                await break_key(kv, key)
                with pytest.raises(ProtocolError, match="two proposals where there can be only"):
                    await kv.get(key)
                await trio.to_thread.run_sync(run, script, tmp_path)
                assert [entry.ver for entry in await kv.history(key)] == [VERSION + 1]
            assert [len(await kv.history(key)) for key in others] == [1, 2], "as the page warns"
            assert (await kv.get(KEY)).val == "the right value"
            async with kv.lock(LOCK, ttl=10) as held:
                assert held.token > VERSION
