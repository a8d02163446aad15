"""`paxoskv join` and `paxoskv members`, with real processes and disks."""

from __future__ import annotations

import re
import shutil
from functools import partial

import pytest
import trio

from bench.harness.cluster import acceptor_processes, free_addresses, start_acceptor
from paxoskv import Entry, open_kv, sync
from paxoskv.client.admin._copier import Copier
from paxoskv.values import encode_value
from tests.member.storage.format4 import unpack
from tests.support.waiting import eventually
from tests.tools.cli.shell import command

pytestmark = pytest.mark.processes


async def run(cluster, *args, **how):
    return await trio.to_thread.run_sync(partial(command, *map(str, args), cluster=cluster, **how))


@pytest.mark.slow
async def test_r13_a_lost_disk_is_replaced_and_all_of_it_survives_kill_9():
    async with acceptor_processes(3) as acceptors:
        a, b, c = acceptors
        old = [each.address for each in acceptors]
        async with open_kv(old, timeout=30) as kv:
            await kv.put("foo", 0)
            await c.kill()
            shutil.rmtree(c.directory)
            c.directory.mkdir()  # as the mount point of a new disk
            done = await run(old, "join", c.directory, c.address)
            assert f"--add {c.address} --remove {c.address}" in done.error
            assert c.directory.stat().st_mode & 0o777 == 0o700
            acceptors.append(d := await c.start_again())
            assert "a newcomer" in d.said[0]
            await b.kill()
            change = "members", "--add", c.address, "--remove", c.address
            refused = await run(old, *change, "--timeout", 0.5)
            assert (refused.code, refused.output) == (4, b"")
            acceptors.append(b := await b.start_again())
            for _ in range(2):
                done = await run(old, *change)
                assert [(each["address"], each["state"]) for each in done.json] == [
                    (each, "member") for each in old
                ]
            await kv.put("foo", 1)
            await a.kill()
            assert await kv.change_members(remove=[a.address, b.address]) == [d.address]
            await kv.put("foo", 2)
            await eventually(lambda: "was removed" in b.directory.with_suffix(".log").read_text())
            acceptors.append(a := await a.start_again())  # it has not heard of it
            with trio.fail_after(30):
                assert await a.process.wait() == 6
            await b.end()
            for each in (a, b):
                with pytest.raises(RuntimeError, match=f"was removed .* are {d.address}"):
                    await each.start_again()
            for _ in range(2):  # from the journal, and then from the store
                await d.kill()
                acceptors.append(d := await d.start_again())
            assert await kv.history("foo") == [Entry("foo", ver, ver) for ver in range(3)]
        await d.kill()
        file, log = d.directory / "acceptor.toml", d.directory.with_suffix(".log")
        assert "has this acceptor at" not in log.read_text()
        file.write_text(file.read_text().replace(d.address, a.address))
        acceptors.append(await start_acceptor(d.directory, "--listen", "127.0.0.1:0"))
        await eventually(lambda: f"has this acceptor at {d.address}" in log.read_text())


async def test_r13_only_the_removed_member_has_learned_that_the_change_is_over(monkeypatch):
    async with acceptor_processes(2) as acceptors:
        a, b = acceptors
        finish = Copier.finish

        async def finish_and_die(copier):
            await finish(copier)
            await a.kill()

        monkeypatch.setattr(Copier, "finish", finish_and_die)
        async with open_kv([a.address], timeout=30) as kv, trio.open_nursery() as nursery:
            nursery.start_soon(partial(kv.change_members, remove=[b.address]))
            while "was removed" not in b.directory.with_suffix(".log").read_text():  # noqa: ASYNC110
                await trio.sleep(0.02)
            nursery.cancel_scope.cancel()
        b.process.terminate()
        await b.process.wait()
        acceptors.append(await a.start_again())
        with pytest.raises(RuntimeError, match="was removed"):
            await b.start_again()
        async with open_kv([a.address], timeout=30) as kv:
            assert await kv.members() == [a.address]


@pytest.mark.slow
async def test_a_cluster_of_format_4_changes_its_members(tmp_path):
    expected = unpack("killed", tmp_path)["reads"]
    *old, new = map(str, free_addresses(4))
    async with acceptor_processes(1, "--memory") as acceptors:  # it ends all in the list
        for number in "123":
            file, addresses = tmp_path / number / "acceptor.toml", iter(old)
            text = re.sub(
                r'(?m)^address = ".*"',
                lambda _, at=addresses: f'address = "{next(at)}"',
                file.read_text(),
            )
            file.write_text(text)
            acceptors.append(await start_acceptor(tmp_path / number))
        assert (await run(old, "join", tmp_path / "4", new)).code == 0
        acceptors.append(await start_acceptor(tmp_path / "4", "--memory"))
        async with open_kv(old, timeout=30) as kv:
            assert await kv.change_members(add=[new], remove=old) == [new]
            for key, versions in expected.items():
                for ver, value in versions.items():
                    entry = await kv.get(key, int(ver))
                    assert value == (None if entry.deleted else encode_value(entry.val).hex())


def test_what_is_typed_wrong_changes_nothing(paxoskv_cluster, tmp_path):
    a, b, c = addresses = paxoskv_cluster.addresses
    (tmp_path / "mine").touch()
    for args, code, said in [
        (["join", str(tmp_path), a], 6, "exists already"),
        (["join", str(tmp_path / "new"), "0.0.0.0:1"], 2, "wildcard address"),
        (["join", a, str(tmp_path / "new")], 2, "is no address"),
        (["members", "--remove", a, "--remove", b, "--remove", c], 6, "0 members would be left"),
    ]:
        done = command(*args, cluster=addresses)
        assert (done.code, said in done.error) == (code, True)
    assert [each.name for each in tmp_path.iterdir()] == ["mine"]
    assert command("members", cluster=[a], terminal="utf-8").output.count(b" member ") == 3
    with sync.open_kv(addresses) as kv:
        with pytest.raises(TypeError, match="in a list"):
            kv.change_members(remove=c)
        assert kv.change_members(remove=[c]) == kv.members() == [a, b]
