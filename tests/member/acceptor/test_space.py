"""The reserve of free space: its default, the option that overrides it, and when it is checked."""

from __future__ import annotations

import re

import click
import pytest
import trio

from bench.harness.cluster import PAXOSKV, acceptor_processes, free_addresses
from paxoskv.limits import MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.acceptor.space import default_reserve
from paxoskv.member.storage.rows import Footprint
from paxoskv.tools.cli._acceptor import serve
from paxoskv.tools.cli._dev import dev
from paxoskv.tools.cli._founding import start
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import requests_payload

from .serving import IDENTITY, ME, SlowDisk, accept


@pytest.mark.parametrize(("size", "manual"), [(0, 128), (1023, 1151), (1024, 2048), (9000, 2048)])
def test_the_default_never_exceeds_what_the_manual_asks_for(size: int, manual: int) -> None:
    store = Footprint(size * MIB, compaction=size * MIB)
    assert default_reserve(store, 10**8, is_short=True) == manual * MIB


def test_a_small_store_wants_little_and_a_short_member_some_more() -> None:
    store = Footprint(MIB, compaction=MIB)
    assert default_reserve(store, 2048) == 4 * MIB < default_reserve(store, 2048, is_short=True)


@pytest.mark.parametrize("command", [serve, start, dev])
def test_sizes_have_units(command: click.Command) -> None:
    (size,) = [each.type for each in command.params if each.name == "reserve"]
    sizes = {"0": 0, "7B": 7, "2m": 2 * MIB, "1.5 GiB": 1536 * MIB, "3Mi": 3 * MIB, "2kB": 2000}
    assert {text: size(text) for text in sizes} == sizes
    for wrong in "", "-1", "10%", "1iB", "nan", "9" * 400:
        with pytest.raises(click.BadParameter, match="is not a size"):
            size(wrong)


@pytest.mark.processes
async def test_a_short_member_is_ready_and_says_that_it_is_short() -> None:
    async def fetch(path: str) -> bytes:
        async with await trio.open_tcp_stream(*http) as stream:
            await stream.send_all(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            return b"".join([data async for data in stream])

    (http,) = free_addresses(1)
    async with acceptor_processes(1, "--reserve=9999T", f"--metrics={http}") as (member,):
        for arguments, code in (["set", "foo", "0", "1"], 4), (["status", "--all"], 0):
            command = [*PAXOSKV, *arguments, "--cluster", member.address]
            done = await trio.run_process(command, capture_stderr=True, check=False)
            assert (done.returncode, b"disk space for new data" in done.stderr) == (code, True)
        metrics = await fetch("/metrics")
        assert b"\npaxoskv_disk_space_short 1" in metrics
        reserve = re.search(rb"\npaxoskv_disk_reserve_bytes (.*)", metrics)
        assert float(reserve[1]) == 9999 * 2**40
        assert b"\npaxoskv_ready 1" in metrics


def write_long_keys(host: Host, most: int) -> int:
    """Write keys of 1,000 bytes until the host is short, and return how many that were."""
    for count in range(most):
        if host.space.is_short:
            return count
        request = to_array(accept(f"{count:01000}"), ME)
        host.answer(ME, requests_payload(count, [request]))
    return most


@pytest.mark.parametrize("reserve", [None, 1])
async def test_a_writer_that_outruns_every_timer_is_noticed_in_time(
    disk: SlowDisk, reserve: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host runs no timer and no checkpoint here, so only the writes can make it measure."""
    host, disk.free = Host(IDENTITY, disk, reserve=reserve), 14 * 10**6
    keys = host.acceptor.keys
    monkeypatch.setattr(keys.rows, "footprint", lambda: Footprint(0, name_copies=14))
    host.space.measure(keys)
    assert 500 <= write_long_keys(host, 1000) < 560, "1,000 keys would fill the disk"


async def test_unwritten_keys_leave_room_for_their_compaction(disk: SlowDisk) -> None:
    """With RocksDB, a key of 1,000 bytes takes 2,000, and as much again during a compaction."""
    host, disk.free = Host(IDENTITY, disk), 4 * 10**6
    host.space.measure(host.acceptor.keys)
    assert 4000 * write_long_keys(host, 1000) < 0.6 * disk.free


@pytest.mark.parametrize("free", [None, 2048 * MIB])
async def test_writes_to_a_roomy_disk_seldom_measure_it(
    disk: SlowDisk, free: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, disk.free = Host(IDENTITY, disk), free
    host.space.measure(host.acceptor.keys)
    monkeypatch.setattr(host.space, "measure", lambda _: pytest.fail("it has measured again"))
    assert write_long_keys(host, 1000) == 1000
