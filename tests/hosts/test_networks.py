"""Clients and acceptors on different hosts: firewalls, slow links, names and mapped ports."""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from paxoskv import Entry, open_kv
from paxoskv.limits import SILENCE_TIMEOUT
from paxoskv.status import cluster_status
from tests.bench.machines import machines
from tests.support.waiting import eventually

from .lan import ALL, CLIENT, IPS, NAMES, PORT, Lan, connected
from .tools import Security, run

LARGE = bytes(1_000_000)


@pytest.fixture
def lan(tmp_path: Path, security: Security) -> Iterator[Lan]:
    with connected(tmp_path, security) as lan:
        yield lan


async def test_a_lock_survives_a_large_write_on_connections_that_are_silently_dropped(
    lan: Lan, security: Security
) -> None:
    await lan.start()
    context, timeout = security.context(), 3 * SILENCE_TIMEOUT
    async with open_kv(lan.addresses, timeout=timeout, ssl_context=context) as kv, kv.lock("job"):
        await eventually(lambda: len(lan.connections()) == 3, 0.1)
        dropped = lan.connections()
        lan.firewall(*[f"ip saddr {CLIENT} tcp sport {port} drop" for port in dropped])
        assert (await kv.put("foo", LARGE)).ver == 0
        assert lan.connections() - dropped


async def test_slow_connections_are_kept(lan: Lan, security: Security) -> None:
    """They share the link, so each needs several times as long as an acceptor may be silent."""
    await lan.start()
    async with open_kv(lan.addresses, timeout=90, ssl_context=security.context()) as kv:
        await kv.get("warm")
        await eventually(lambda: len(lan.connections()) == 3, 0.1)
        before = lan.connections()
        shaping = "tbf", "rate", "2mbit", "burst", "10k", "latency", "200ms"
        run("tc", "qdisc", "add", "dev", "lan", "root", *shaping)
        await kv.put("foo", LARGE)
        assert len(before & lan.connections()) >= 2, "TCP may starve one of the three"


async def test_connected_clients_and_members_need_no_name_server(
    lan: Lan, security: Security
) -> None:
    def accepted(member: int) -> int:
        return lan.on(member, "ss", "-Htn", f"sport = {PORT}").count("ESTAB")

    await lan.start()
    async with open_kv(lan.addresses, timeout=30, ssl_context=security.context()) as kv:
        await kv.put("foo", 0)
        await eventually(lambda: all(accepted(n) >= 4 for n in range(3)), 0.1)  # itself included
        lan.publish([])
        lan.firewall(
            "tcp flags syn ct mark set 1", "ct mark 0 meta l4proto tcp reject with tcp reset"
        )
        before = lan.connections()
        await kv.put("foo", 1, ttl=1)
        assert lan.connections() - before
        with trio.fail_after(30):
            while await kv.get("foo"):  # noqa: ASYNC110 - only members let it expire
                await trio.sleep(0.2)


async def test_members_with_new_addresses_are_found(lan: Lan, security: Security) -> None:
    await lan.start()
    async with open_kv(lan.addresses, timeout=20, ssl_context=security.context()) as kv:
        await kv.put("foo", 0)
        moved = [f"{ip}0" for ip in IPS]
        for member, (old, new) in enumerate(zip(IPS, moved, strict=True)):
            lan.on(member, "ip", "address", "delete", f"{old}/24", "dev", "eth0")
            lan.on(member, "ip", "address", "add", f"{new}/24", "dev", "eth0")
        lan.publish(moved)
        assert await kv.put("foo", 1) == Entry("foo", 1, 1)


async def test_one_name_is_enough_though_its_first_member_hangs(
    lan: Lan, security: Security
) -> None:
    await lan.start()
    first = socket.getaddrinfo(ALL, None, type=socket.SOCK_STREAM)[0][4][0]
    lan.processes[IPS.index(str(first))].send_signal(signal.SIGSTOP)
    async with open_kv([f"{ALL}:{PORT}"], timeout=20, ssl_context=security.context()) as kv:
        assert await kv.put("foo", 0) == Entry("foo", 0, 0)


async def test_mapped_ports_are_enough(lan: Lan, security: Security) -> None:
    await lan.start()
    mapping = f"type nat hook prerouting priority -100; tcp dport 4000 redirect to :{PORT};"
    for member in range(3):
        lan.on(member, "nft", f"add table ip nat {{ chain mapping {{ {mapping} }}; }}")
    lan.firewall("ct status dnat accept", f"ip saddr {CLIENT} drop")
    mapped = [f"{name}:4000" for name in NAMES]
    for _ in range(10):  # the order of the greetings varies
        status = await cluster_status(mapped, 1.9, security.context())
        assert [(each.address, each.problem) for each in status.acceptors] == [
            (address, "") for address in mapped
        ]
        async with open_kv(mapped, timeout=1.9, ssl_context=security.context()) as kv:
            await kv.put("foo", "before an attempt at the members' own addresses can time out")


async def test_members_that_are_cut_off_from_each_other_say_so(
    lan: Lan, security: Security
) -> None:
    rules = "iif lo accept", f"ip saddr != {CLIENT} drop"
    lan.firewall(*rules)
    await lan.start()
    others = [[each for each in lan.addresses if each != own] for own in lan.addresses]

    def all_log(words: str, times: int = 1) -> bool:
        pairs = [(n, each) for n in range(3) for each in others[n]]
        return all(lan.log(n).count(f"{words} {each}") >= times for n, each in pairs)

    async def unreachable() -> list[list[str]]:
        status = await cluster_status(lan.addresses, 20, security.context())
        assert not any(each.problem for each in status.acceptors)
        return [[*each.unreachable] for each in status.acceptors]

    await eventually(lambda: all_log("cannot reach the member at"), 0.1)
    status = await cluster_status(lan.addresses, 20, security.context())
    for member, missing in zip(status.acceptors, others, strict=True):  # none has served yet
        assert all(words in member.problem for words in ("waits for a quorum", *missing))
    lan.open_firewall()
    await eventually(lambda: all_log("reaches the member at"), 0.1)
    await eventually(lambda: all("a quorum has confirmed" in lan.log(n) for n in range(3)), 0.1)
    assert await unreachable() == [[], [], []]
    lan.firewall(*rules)
    await eventually(lambda: all_log("cannot reach the member at", times=2), 0.1)
    assert await unreachable() == others


@pytest.mark.parametrize("security", ["tls"], indirect=True)
async def test_a_duel_from_two_hosts_outlasts_a_member_whose_link_is_cut(
    lan: Lan, security: Security, tmp_path: Path
) -> None:
    await lan.start()
    options = f"--cluster {ALL}:{PORT} --machines 2 --proposers 4 --strategy set --seconds 12"
    options += f" --json {' '.join(security.options('client'))}"
    async with machines(tmp_path) as hosts:
        runs = [
            await hosts.start(options, f"--name={each}", on=["ip", "netns", "exec", each])
            for each in ("member0", "member1")
        ]
        await runs[0].says("begins")
        run("ip", "link", "set", "member2", "down")
        for each in runs:
            assert "no version was won twice" in await each.ends()
    assert runs[0].out == runs[1].out
    result = json.loads(runs[0].out)
    assert [site["site"] for site in result["sites"] if site["wins"]] == ["member0", "member1"]
    assert result["down"] == 0, "all three were up at first"
    assert sum(result["timeline"][-3:]) > 0
    async with open_kv(lan.addresses, timeout=30, ssl_context=security.context()) as kv:
        assert [name async for name in kv.children("")] == []
