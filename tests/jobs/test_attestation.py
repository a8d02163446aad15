"""Members expose one that has forgotten its votes, and believe only whom they have dialled."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from paxoskv._base.identity import Address, Identity, new_cluster
from paxoskv.acceptor.host import Host
from paxoskv.jobs.attestation import START_TIMEOUT, Attestation
from paxoskv.paxos.messages import Instance, Read
from paxoskv.storage.keys import Memory
from paxoskv.wire import greeting
from paxoskv.wire.messages import ATTEST, Attest
from tests.acceptor.serving import SlowDisk
from tests.client.network import Member, Network, in_memory

A, B, C = new_cluster([Address(name, 1) for name in "abc"])
STORED = 2.0  # seconds


class Members:
    """Starts members. Without a storage, one starts as `init` has made it."""

    def __init__(self, network: Network, nursery: trio.Nursery) -> None:
        self.network = network
        self.witness: dict[Member, Address] = {}  # of each that was refused
        self._nursery = nursery
        self._running: dict[Member, trio.CancelScope] = {}

    def start(self, identity: Identity, storage: Any = None, at: Address | None = None) -> Member:
        member = self.network.run(identity, at=at, storage=storage)
        self._running[member] = trio.CancelScope()
        self._nursery.start_soon(self._run, member, Attestation(member.host, Random(1)))
        return member

    async def _run(self, member: Member, attestation: Attestation) -> None:
        with self._running[member]:
            self.witness[member] = await attestation.run()

    def stop(self, *stopped: Member) -> None:
        for member in stopped:
            member.stop()
            self._running[member].cancel()


@asynccontextmanager
async def three() -> AsyncIterator[tuple[Members, Member, Member, Member]]:
    """Run three members that know of each other's start."""
    async with in_memory() as network, trio.open_nursery() as nursery:
        members = Members(network, nursery)
        a, b, c = map(members.start, (A, B, C))
        await trio.sleep(STORED)
        yield members, a, b, c
        nursery.cancel_scope.cancel()


async def seconds_to_answer(member: Member) -> float | None:
    began = trio.current_time()
    with trio.move_on_after(10):
        await member.ask(Read(Instance("foo", 0)))
        return trio.current_time() - began
    return None


async def test_r10_a_wiped_member_answers_no_client_and_names_its_witness(
    autojump_clock: MockClock,
) -> None:
    async with three() as (members, a, b, c):
        members.stop(a, c)
        b.delay = 0.2
        wiped = members.start(A)
        assert await seconds_to_answer(wiped) is None
        assert members.witness == {wiped: B.address}


async def test_r10_a_start_waits_a_second_at_most_and_later_evidence_counts(
    autojump_clock: MockClock,
) -> None:
    async with three() as (members, a, b, c):
        members.stop(a, c)
        b.freeze()
        wiped = members.start(A)
        assert await seconds_to_answer(wiped) == pytest.approx(START_TIMEOUT, abs=0.01)
        await trio.sleep(20)
        b.thaw()
        await trio.sleep(2 * STORED)
        assert members.witness == {wiped: B.address}
        assert await seconds_to_answer(wiped) is None


async def test_r10_a_witness_that_starts_answers_no_client_before_the_wiped_one_stops(
    autojump_clock: MockClock,
) -> None:
    async with three() as (members, a, b, c):
        members.stop(a, b, c)
        wiped = members.start(A)
        await trio.sleep(20)
        await seconds_to_answer(members.start(B, b.storage))
        assert members.witness == {wiped: B.address}


async def test_members_that_start_together_or_alone_do_not_wait(autojump_clock: MockClock) -> None:
    async with three() as (members, a, b, c):
        members.stop(a, b, c)
        for each in [members.start(A, a.storage), members.start(B, b.storage)]:
            assert await seconds_to_answer(each) == pytest.approx(0, abs=0.05)
        await trio.sleep(10)
        assert not members.witness


async def test_r10_a_copy_at_another_address_harms_nobody(autojump_clock: MockClock) -> None:
    async with in_memory() as network, trio.open_nursery() as nursery:
        members = Members(network, nursery)
        copy = members.start(A, at=Address("elsewhere", 1))
        b = members.start(B)
        await trio.sleep(10)
        members.start(A)
        accusation = Host(B, Memory()).witness.history.attest()  # of a copy of B
        await b.ask(Attest(A.acceptor, accusation))  # type: ignore[arg-type]
        await trio.sleep(10)
        assert [*members.witness] == [copy]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("row", [b"", b"\xff", b"\x01", b"\xa1\x01\x02", None])
async def test_r10_a_damaged_memory_stops_nobody_and_is_renewed(
    row: bytes | None, autojump_clock: MockClock
) -> None:
    async with three() as (members, a, b, c):
        members.stop(b, c)
        keys, _ = b.storage.open()
        assert keys.attestations is not None
        keys.attestations = keys.attestations.replace(b"\0\1", b"\0\2") if row is None else row
        members.start(B, b.storage)
        await trio.sleep(STORED)
        assert not members.witness
        members.stop(a)
        wiped = members.start(A)
        await trio.sleep(STORED)
        assert members.witness == {wiped: B.address}


async def test_members_of_earlier_releases_are_not_asked(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr(greeting, "HIGHEST", 7)
    async with three() as (members, a, b, _):
        members.stop(a)
        assert await seconds_to_answer(members.start(A)) == pytest.approx(0, abs=0.05)
        assert b.frames
        assert ATTEST not in [kind for kind, *_ in b.requests]


async def test_idle_members_stop_writing(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    monkeypatch.setattr("paxoskv.storage.journal.MAX_RECORD_BYTES", 2**14)
    disks = SlowDisk(), SlowDisk()
    with disks[0].used():
        async with in_memory() as network, trio.open_nursery() as nursery:
            for member in map(Members(network, nursery).start, (A, B), disks):
                nursery.start_soon(member.host.run_maintenance)
            await trio.sleep(STORED)
            syncs = [disk.syncs for disk in disks]
            await trio.sleep(10)
            assert [disk.syncs for disk in disks] == syncs
            nursery.cancel_scope.cancel()
