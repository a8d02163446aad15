"""``paxoskv purge``, and the same call for threads and asyncio."""

from __future__ import annotations

import asyncio

from paxoskv import aio, sync

from .shell import command


def test_the_command(paxoskv_cluster):
    def run(*args, timeout=60, **options):
        return command(*args, f"--timeout={timeout}", cluster=paxoskv_cluster.addresses, **options)

    assert run("put", "jobs/1", "x").code == run("delete", "jobs/1").code == 0
    for args, reason in (["jobs/"], "Compacted"), (["", "--enable"], "empty"):
        done = run("purge", *args)
        assert (done.code, reason in done.error) == (6, True)
    assert run("purge", "jobs/", "--dry-run")[:2] == (0, b"would purge 1 deleted key\n")
    assert "purged" not in run("status").json[0]
    assert run("purge", "jobs/", "--enable")[:2] == (0, b"purged 1 deleted key\n")
    assert run("purge", "jobs/")[:2] == (0, b"purged 0 deleted keys\n")
    assert "not enabled for this prefix, but for 'jobs/'." in run("purge", "jobs").error
    assert run("status").json[0]["purged"] == ["jobs/"]
    assert b"purging is enabled for 'jobs/'" in run("status", terminal="utf-8").output
    done = run("set", "jobs/1", "0", "x")
    assert (done.code, "use create" in done.error) == (5, True)
    paxoskv_cluster.stop(2)
    assert run("purge", "jobs/", timeout=0.2).code == 4


def test_threads_and_asyncio(paxoskv_cluster):
    async def purge():
        async with aio.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
            return await kv.purge("b", enable=True)

    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        for key in "ab":
            kv.delete(key, 0)
        assert kv.purge("a", enable=True) == asyncio.run(purge()) == 1


def test_the_list_of_commands_shows_its_whole_summary():
    assert b"Forget the deleted and expired keys with a prefix.\n" in command("--help").output
