"""A member's own client knows its epoch before it has connected to anybody."""

from __future__ import annotations

from random import Random

from trio.testing import MockClock

from paxoskv._base.identity import Epoch
from paxoskv.client.client import open_client
from paxoskv.paxos.requests import KIND, PREPARE
from tests.support.network import network


async def test_r13_a_client_that_starts_in_a_joint_epoch_does_not_use_ballot_0(
    autojump_clock: MockClock,
) -> None:
    async with network() as members:
        identity = members[0].identity
        old = identity.first_epoch.members
        pinned = identity.cluster, Epoch(1, old, old[:2])
        async with open_client((identity.address,), 5, Random(1), pinned=pinned) as client:
            await client.decide("set", "key", 0, b"\1")
        assert members[0].requests[0][KIND] == PREPARE
