"""What a member shows and remembers of intents."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

from paxoskv.intents import PAUSE, PAUSED, is_intent
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import hold_directory
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Instance,
    Proposal,
    ProposalId,
)
from paxoskv.wire.messages import Follow
from tests.member.backup.survivors import ME, deliver, new_directories

from .clusters import COMMITTED, TRIP, cluster, move

pytestmark = pytest.mark.no_lag


async def test_r14_a_feed_has_the_version_before_an_intent():
    async with cluster() as scene:
        member, far = scene.members[0], await scene.client(timeout=4 * TRIP)
        follow = partial(member.host.watches.changes, keys=member.host.acceptor.keys)
        start = follow(Follow("", b"", 0))
        before = await scene.kv.put("a", 20)
        await scene.cut_off(far, COMMITTED, move(far))
        assert is_intent(member.host.latest_value("a"))
        changes = follow(Follow("", start.incarnation, start.offset))
        assert {key: ver for key, ver, _ in changes.items if not key.endswith(PAUSE)} == {
            "a": before.ver,
            "b": before.ver - 1,
        }
        assert not any(is_intent(proposal.value) for *_, proposal in changes.items)


@pytest.mark.parametrize("value", [b"\x01", PAUSED.encoded(1)], ids=["plain", "intent"])
async def test_a_store_remembers_whether_it_has_seen_an_intent(tmp_path, value):
    (path,) = new_directories(tmp_path, 1)
    await deliver(path, Accept(Instance("k", 0), FAST, Proposal(ProposalId(ME, 1), value)))
    for _ in range(2):  # after the replay of that vote, and after a clean stop
        with hold_directory(path) as held, closing(held.disk()) as disk:
            host = Host(held.identity, disk)
            assert host.has_intents == is_intent(value)
            host.stop()
