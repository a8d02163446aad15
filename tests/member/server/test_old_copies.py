"""``paxoskv serve`` refuses an old copy of a directory, and the documented ways out work."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from bench.harness.cluster import acceptor_processes, free_addresses, run_command, start_acceptor
from paxoskv import open_kv
from paxoskv._base.identity import Address
from paxoskv.errors import DirectoryError
from paxoskv.member.storage.creation import init_cluster
from paxoskv.member.storage.directory import REFUSED_MARK, hold_directory

STORED = 4.0  # seconds: twice what is promised, for a busy machine


def test_r10_a_refused_directory_stays_refused_and_names_its_witness(tmp_path: Path) -> None:
    (path,) = init_cluster(tmp_path / "cluster", [Address("a", 1)])
    with hold_directory(path) as directory:
        directory.check_not_refused()
        first = directory.refuse(Address("b", 2))
    with hold_directory(path) as directory, pytest.raises(DirectoryError) as later:
        directory.check_not_refused()
    assert str(later.value) == str(first)
    assert "the member at b:2" in str(first)
    assert "--remove a:1" in str(first)


@pytest.mark.slow
async def test_r10_a_majority_of_old_copies_is_refused_and_no_key_is_lost(tmp_path: Path) -> None:
    async with acceptor_processes(3) as acceptors:
        witness, *victims = acceptors
        for index, victim in enumerate(victims, 1):
            assert await victim.end() == 0
            shutil.copytree(victim.directory, tmp_path / victim.directory.name)
            acceptors[index] = await victim.start_again()
        async with open_kv([each.address for each in acceptors], timeout=30) as kv:
            for number in range(20):
                await kv.set(f"key/{number}", 0, number)
        await trio.sleep(STORED)
        for each in acceptors:
            await each.kill()
        for victim in victims:
            shutil.rmtree(victim.directory)
            shutil.copytree(tmp_path / victim.directory.name, victim.directory)

        late = acceptors[1] = await victims[0].start_again()
        acceptors[0] = await witness.start_again()
        with trio.fail_after(30):
            assert await late.process.wait() == 6
        refusal = f"exited with 6: (?s:.*)the member at {witness.address} knows"
        with trio.fail_after(30), pytest.raises(RuntimeError, match=refusal):
            await run_command("serve", str(victims[1].directory))
        assert await acceptors[0].end() == 0
        for victim in victims:
            assert (victim.directory / REFUSED_MARK).exists()
            with trio.fail_after(30), pytest.raises(RuntimeError, match=refusal):
                await run_command("serve", str(victim.directory))

        backup, (address,) = str(tmp_path / "backup"), free_addresses(1)
        with pytest.raises(RuntimeError, match=r"exited with 6: (?s:.*)may lack writes"):
            await run_command("backup", backup, *(f"--from={each.directory}" for each in acceptors))
        await run_command("restore", backup, str(tmp_path / "new"), str(address))
        acceptors.append(await start_acceptor(tmp_path / "new" / "1"))
        async with open_kv([str(address)], timeout=30) as kv:
            assert len([entry async for entry in kv.scan()]) == 20


@pytest.mark.slow
async def test_r10_a_directory_without_votes_may_still_be_served_from_memory() -> None:
    async with acceptor_processes(2) as acceptors:
        await trio.sleep(STORED)
        assert await acceptors[0].end() == 0
        acceptors[0] = await start_acceptor(acceptors[0].directory, "--memory")
        await trio.sleep(STORED)
        assert await acceptors[0].end() == 0
