"""Members and clients of 0.15.0 know no intents, and must do no harm. See ``tests/upgrade``."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import cbor2
import pytest
import trio

from paxoskv import ProtocolError, open_kv
from paxoskv.client.admin.vote_logs import START_LOG
from paxoskv.errors import StoreError
from paxoskv.intents import PAUSE, PAUSED, is_intent
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.records import OWNER
from paxoskv.paxos.messages import (
    END,
    FAST,
    Accept,
    Ballot,
    Find,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
    Scan,
)
from paxoskv.wire.messages import Follow
from tests.client.links.test_tails import previous  # noqa: F401 - a fixture
from tests.client.steps import addresses
from tests.member.backup.survivors import ME, deliver, new_directories
from tests.support.network import STRANGER, network

from .clusters import COMMITTED, STAGED, TRIP, cluster, move, vals, write

pytestmark = pytest.mark.no_lag


@pytest.mark.parametrize("delay", [0.001, 0.3], ids=["prompt", "greets after the quorum"])
async def test_transact_is_refused_until_all_members_are_upgraded(previous, delay):  # noqa: F811
    async with network() as members:
        last = members[2]
        previous.add(last.identity.acceptor)
        last.delay = delay
        async with open_kv(addresses(members)) as kv:
            with pytest.raises(ProtocolError, match=f"these run 0.15.0: {last.address}"):
                await write(kv, {"a": 1, "b": 2})
            assert not any(each.host.has_intents for each in members)
            assert await kv.latest(PAUSE) is None
            previous.clear()
            last.cut()
            await trio.sleep(2)
            assert vals(await write(kv, {"a": 1, "b": 2})) == {"a": 1, "b": 2}


def tombstone(key, ver):
    return Accept(Instance(key, ver), FAST, Proposal(ProposalId(STRANGER, 1), None))


@pytest.mark.parametrize(
    ("request_", "while_open", "afterwards"),
    [
        (tombstone("a", 3), False, True),
        (Prepare(Instance("a", 3), Ballot(1, STRANGER)), False, True),
        (tombstone("other", 0), True, True),
        (Find("a", END), False, True),
        (Find("other", END), True, True),
        (START_LOG, False, False),
        (Scan("a", "", live=True), False, True),
        (Scan("other", ""), True, True),
        (Scan("", ""), False, False),
    ],
    ids=repr,
)
async def test_r14_an_old_client_is_kept_from_intents(
    autojump_clock, monkeypatch, request_, while_open, afterwards
):
    async def is_served():
        hello = cbor2.dumps(["paxoskv", [6, 16], STRANGER])
        monkeypatch.setattr(
            "tests.support.network.encode_hello", lambda _: len(hello).to_bytes(4) + hello
        )
        try:
            await scene.members[0].ask(request_)
        except StoreError as error:
            assert "upgrade paxoskv" in str(error)  # noqa: PT017
            return False
        return True

    async with cluster() as scene:
        far = await scene.client(timeout=4 * TRIP)
        await scene.cut_off(far, STAGED, move(far))
        assert await is_served() == while_open
        await trio.sleep(4)
        assert await is_served() == afterwards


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


@pytest.mark.parametrize(
    ("value", "expected"), [(b"\x01", 6), (PAUSED.encoded(1), 8)], ids=["plain", "intent"]
)
async def test_a_store_that_has_seen_an_intent_keeps_its_format(tmp_path, value, expected):
    (path,) = new_directories(tmp_path, 1)
    await deliver(path, Accept(Instance("k", 0), FAST, Proposal(ProposalId(ME, 1), value)))
    for _ in range(2):  # after the replay of that vote, and after a clean stop
        with hold_directory(path) as held, closing(held.disk()) as disk:
            host = Host(held.identity, disk)
            host.stop()
            (owner,) = host.acceptor.keys.rows.get([OWNER])
        assert cbor2.loads(owner)[0] == expected
