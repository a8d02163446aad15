"""What a member shows and remembers of intents."""

from __future__ import annotations

from functools import partial

import pytest

from paxoskv._base.strictcbor import encode_one
from paxoskv.intents import PAUSE_KEY, is_intent
from paxoskv.paxos.messages import (
    Scan,
)
from paxoskv.wire.codec import reply_array
from paxoskv.wire.frames import frame
from paxoskv.wire.greeting import HIGHEST, LOWEST, PROTOCOL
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
        assert {key: ver for key, ver, _ in changes.items if not key.endswith(PAUSE_KEY)} == {
            "a": before.ver,
            "b": before.ver - 1,
        }
        assert not any(is_intent(proposal.value) for *_, proposal in changes.items)


@pytest.mark.parametrize("protocol", [LOWEST, HIGHEST])
async def test_only_a_client_of_this_release_hears_of_purges(monkeypatch, protocol):
    def hello(client):
        return frame(encode_one([PROTOCOL, [LOWEST, protocol], client]))

    monkeypatch.setattr("tests.support.network.encode_hello", hello)
    async with cluster() as scene:
        await scene.kv.purge("p/", enable=True)
        member, pages = scene.members[0], []
        for scan in Scan("p/", ""), Scan("q/", ""), Scan("p/", "", keys=("p/1",)):
            pages += await member.ask(scan)
    assert [bool(page.purges) for page in pages] == [protocol == HIGHEST, False, False]
    # 0.16.0 refuses a page with any further item, even with 0.
    assert len(reply_array(pages[0])) == 8 + 2 * (protocol == HIGHEST)
