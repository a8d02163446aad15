"""What a member shows and remembers of intents."""

from __future__ import annotations

from functools import partial

import pytest

from paxoskv.intents import PAUSE, is_intent
from paxoskv.wire.messages import Follow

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
