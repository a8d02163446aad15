"""A client's ballots have tails, except while it knows of a member of protocol 16."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from paxoskv import open_kv
from paxoskv.member.server import _connection
from paxoskv.paxos.requests import BALLOT, KIND, PHASES
from tests.client.steps import addresses, warm
from tests.client.together import together
from tests.support.network import Member, network


@pytest.fixture
def previous(monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """The ids of the members that greet with protocol 16 from now on."""
    ids, encode = set[bytes](), _connection.encode_greeting

    def greet(identity, *args, **options):
        with monkeypatch.context() as patch:
            if identity.acceptor in ids:
                patch.setattr("paxoskv.wire.greeting.HIGHEST", 16)
            return encode(identity, *args, **options)

    monkeypatch.setattr(_connection, "encode_greeting", greet)
    return ids


def forms(*members: Member) -> Iterator[type]:
    """Yield the type of each ballot that has arrived since the last call: a list has a tail."""
    for member in members:
        yield from (type(each[BALLOT]) for each in member.requests if each[KIND] in PHASES)
        member.frames.clear()


async def test_r5_tails_begin_when_the_last_member_is_upgraded(
    autojump_clock: MockClock, previous: set[bytes]
) -> None:
    async with network() as members:
        previous.add(members[2].identity.acceptor)
        async with open_kv(addresses(members), fast=False) as kv:
            await warm(kv)
            await kv.add("k")
            members[2].stop()
            await trio.sleep(1)
            await kv.add("k")
            assert {*forms(*members)} == {int}, "it may come back with the same release"
            previous.clear()
            members[2].start()
            await trio.sleep(5)
            assert await kv.add("k") == 3
            assert {*forms(*members)} == {list}


@pytest.mark.parametrize("calls", [1, 5])
@pytest.mark.parametrize("phase", [1, 2])
async def test_r5_a_member_of_protocol_16_that_appears_in_a_round_gets_no_tail(
    autojump_clock: MockClock, previous: set[bytes], phase: int, calls: int
) -> None:
    """The round needs that member, because another one has stopped answering."""

    async def bring_it_back() -> None:
        await trio.sleep(0.05)  # between its promise and the Accept
        silent.cut_off = True
        await trio.sleep(0.3)
        assert [*forms(near)] == [list] * phase * calls
        old.start()

    async with network() as members:
        near, silent, old = members
        previous.add(old.identity.acceptor)
        old.stop()
        async with open_kv(addresses(members), fast=False, timeout=30) as kv:
            await warm(kv)
            near.delay, silent.cut_off = 0.1, phase == 1
            writes = [partial(kv.set, f"k{number}", 0, number) for number in range(calls)]
            _, *entries = await together(bring_it_back, *writes)
            assert [each.val for each in entries] == [*range(calls)]
            assert {*forms(old)} == {int}
