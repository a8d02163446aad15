"""A frame on which a member closes the connection ends the call at fault, and stalls no other."""

from __future__ import annotations

import math
from functools import partial

import pytest
import trio

from paxoskv import Denied, ProtocolError, Unavailable, open_kv
from paxoskv._base.rights import Rights
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.links.subscriptions import Subscription
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.member.acceptor.counters import Reason
from paxoskv.paxos.messages import FAST, Accept, Instance, Proposal, ProposalId
from paxoskv.paxos.requests import COMMIT, SETTLE
from paxoskv.values import encode_value
from paxoskv.wire.messages import PASS, RECLAIM, TURN, WATCH
from tests.support.network import STRANGER
from tests.support.waiting import eventually
from tests.support.winners import forget_winners
from tests.tiers import sample

from .clusters import certified, guarded, limited

WIDE = Rights(write=("old/", "new/"))
NARROW = Rights(write=("new/",))


class Certificate:
    """The rights that new connections get."""

    def __init__(self, rights):
        self.rights = rights

    def __call__(self):
        return self.rights

    def renew(self, rights, members):
        self.rights = rights
        for each in members:
            each.cut()


def closed(members):
    """Return how many connections each member has closed because of a frame."""
    counts = (each.host.counters.refusals for each in members)
    return [each[Reason.DENIED] + each[Reason.PROTOCOL] for each in counts]


async def count(kv, key):
    while True:
        await kv.update(key, lambda old: (old or 0) + 1)


async def use_every_member(kv, members):
    """Check that the client's frames get through to each member."""
    await trio.sleep(1)
    entry = await kv.put("new/k", 1)
    await trio.sleep(1)
    assert [each.host.known("new/k") for each in members] == [entry.ver] * len(members)


# --- Rights that change ------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.parametrize("pause", sample([0, 0.1], [0.1]), ids=["all at once", "one by one"])
async def test_the_writers_of_busy_keys_lose_their_right(autojump_clock, pause):
    async def count_until_denied(key):
        with pytest.raises((Denied, Unavailable), match="may not"):
            await count(kv, key)

    keys, certificate = [f"old/{number}" for number in range(8)], Certificate(WIDE)
    async with guarded() as (members, rival), trio.open_nursery() as rivals:
        for each in members:
            each.delay = 0.02
        rivals.start_soon(map_concurrently, partial(count, rival), keys)
        with certified(certificate):
            async with open_kv([members[0].address]) as kv:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(map_concurrently, count_until_denied, keys)
                    await trio.sleep(0.8)
                    assert {TURN, PASS} <= {each[0] for one in members for each in one.requests}
                    for each in members:
                        certificate.renew(NARROW, [each])
                        await trio.sleep(pause)
                rivals.cancel_scope.cancel()
                with trio.CancelScope(shield=True):
                    await use_every_member(kv, members)
                    assert closed(members) == [0, 0, 0]


@pytest.mark.parametrize("before", [WIDE, None], ids=["limited", "full"])
@pytest.mark.parametrize("remembers", [False, True])
async def test_r7_a_write_that_shares_a_refused_frame_is_applied_once(
    autojump_clock, monkeypatch, before, remembers
):
    """Its votes are cast and its version is dropped, but it has not heard of either."""

    async def denied():
        with pytest.raises(Denied):
            await kv.get("old/k")

    async def update():
        if remembers:
            assert (await kv.update("new/n", lambda n: n + 1000)).val == 1000
            return
        forget_winners(monkeypatch)
        with pytest.raises(Unavailable) as raised:
            await kv.update("new/n", lambda n: n + 1000)
        assert raised.value.maybe.val == 1000

    certificate, later = Certificate(before), DEFAULT_KEEP + 4
    async with guarded() as (members, rival):
        with certified(certificate):
            async with open_kv([members[0].address]) as kv, trio.open_nursery() as nursery:
                await kv.put("new/n", 0)
                await trio.sleep(1)
                for each in members:
                    each.set_distance(kv, 0.5)
                nursery.start_soon(denied)
                nursery.start_soon(update)
                await trio.sleep(0.6)
                for _ in range(later):
                    await rival.update("new/n", lambda n: n + 1)
                for each in members:
                    each.distances.clear()
                certificate.renew(NARROW, members)
        assert (await rival.get("new/n")).val == 1000 + later
        assert closed(members) == [0, 0, 0]


@pytest.mark.parametrize("n", [1, 3])
async def test_the_calls_that_share_a_refused_frame_go_on(autojump_clock, n):
    async def denied():
        with pytest.raises(Unavailable, match="may not write 'old/k'") as raised:
            await kv.set("old/k", 0, "unknown")
        assert raised.value.maybe.val == "unknown"

    async def read():
        assert await kv.get("new/none") is None

    certificate = Certificate(WIDE)
    async with guarded(n) as (members, admin):
        with certified(certificate):
            async with open_kv([members[0].address]) as kv, trio.open_nursery() as nursery:
                await kv.put("new/n", 0)
                await trio.sleep(1)
                for each in members:
                    each.delay = 0.5
                nursery.start_soon(denied)
                nursery.start_soon(read)
                nursery.start_soon(kv.update, "new/n", lambda n: n + 1)
                await trio.sleep(0.1)
                assert len(members[0].frames[-1].requests) == 3
                for each in members:
                    each.delay = 0.001
                certificate.renew(NARROW, members)
        assert [each.val for each in await admin.history("new/n")] == [0, 1]


async def test_no_turn_is_passed_on_or_requested_without_the_right(autojump_clock):
    async def slowly(_):
        await go_on.wait()
        return encode_value(1)

    async def denied(call, *arguments):
        with pytest.raises(Denied, match="may not write 'old/k'"):
            await call("old/k", *arguments)

    certificate, go_on = Certificate(WIDE), trio.Event()
    async with guarded() as (members, _):
        with certified(certificate):
            async with open_kv([members[0].address]) as kv:
                await kv.put("old/k", 0)
                kv._client.mark_contended("old/k")
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(denied, partial(kv._client.append, "update"), slowly)
                    await trio.sleep(0.1)
                    nursery.start_soon(denied, kv.put, 2)  # it waits behind the turn's holder
                    await trio.sleep(0.1)
                    certificate.renew(NARROW, members)
                    await trio.sleep(0.2)
                    await kv.put("new/k", 0)
                    go_on.set()
                await use_every_member(kv, members)
        assert closed(members) == [0, 0, 0]


async def test_a_link_sends_nothing_that_exceeds_the_known_rights(autojump_clock):
    async with guarded(1) as (members, _), limited(members, NARROW) as kv:
        await kv.put("new/k", 0)
        cluster, answered = kv._client.cluster, []
        (link,) = cluster.links.values()
        link.ask(cluster.frame([(PASS, "old/k")])).when_answered(answered.append)
        link.subscribe(Subscription(cluster.frame([(WATCH, "old/k", -1)]), answered.append))
        link.send_once(cluster.frame([(COMMIT, "old/k", 0, None, 1)], one_way=True))
        assert [each.rejected for each in answered] == [True, True]
        await use_every_member(kv, members)
        assert closed(members) == [0]


async def test_a_write_that_has_not_left_the_client_is_denied(autojump_clock):
    certificate = Certificate(WIDE)
    async with guarded() as (members, _):
        with certified(certificate):
            async with open_kv([members[0].address]) as kv, trio.open_nursery() as nursery:
                await kv.put("old/k", 0)
                await trio.sleep(1)
                certificate.renew(NARROW, members)
                await trio.sleep(0.001)
                with pytest.raises(Denied):
                    await kv.put("old/k", 1)
                nursery.cancel_scope.cancel()


@pytest.mark.parametrize("remembers", [False, True])
@pytest.mark.parametrize(("exclusive", "step"), [(False, "read"), (True, "write")])
async def test_a_set_that_may_be_chosen_is_not_denied_while_it_looks_up_the_latest(
    autojump_clock, monkeypatch, remembers, exclusive, step
):
    """``Denied`` would say that nothing was written."""

    async def set_():
        if remembers:
            assert (await kv.set("old/k", 0, "chosen", exclusive=exclusive)).val == "chosen"
            return
        forget_winners(monkeypatch)
        with pytest.raises(Unavailable, match=f"may not {step}") as raised:
            await kv.set("old/k", 0, "chosen", exclusive=exclusive)
        assert raised.value.maybe.val == "chosen"

    certificate = Certificate(WIDE)
    async with guarded() as (members, rival):
        with certified(certificate):
            async with open_kv([members[0].address]) as kv, trio.open_nursery() as nursery:
                await kv.get("new/k")
                await trio.sleep(1)
                for each in members:
                    each.set_distance(kv, 0.5)
                nursery.start_soon(set_)
                await trio.sleep(0.6)
                assert (await rival.get("old/k", 0)).val == "chosen"
                for value in range(DEFAULT_KEEP + 4):
                    await rival.put("old/k", value)
                certificate.renew(WIDE, members)  # the resent Accept gets Compacted
                await trio.sleep(1.5)
                certificate.renew(NARROW, members)


async def test_a_read_that_has_asked_the_members_to_settle_gets_a_full_certificate(autojump_clock):
    """Members refuse Settle from a full certificate."""

    async def read():
        assert (await kv.get("k", 0)).val == "left behind"

    certificate = Certificate(Rights(read=("",)))
    proposal = Proposal(ProposalId(STRANGER, 1), encode_value("left behind"))
    async with guarded(jobs=()) as (members, _):
        members[2].stop()
        for each in members[:2]:
            await each.ask(Accept(Instance("k", 0), FAST, proposal))
        with certified(certificate):
            async with open_kv([members[0].address]) as kv, trio.open_nursery() as nursery:
                nursery.start_soon(read)
                await eventually(lambda: [SETTLE, "k", 0] in members[0].requests)
                certificate.renew(None, members)
        assert closed(members) == [0, 0, 0]


async def test_a_compaction_loses_its_full_certificate(autojump_clock):
    async def compact():
        with pytest.raises(Unavailable, match="has no right to send"):
            await kv.compact("")

    certificate = Certificate(None)
    async with guarded() as (members, _):
        with certified(certificate):
            async with open_kv([members[0].address], timeout=math.inf) as kv:
                await kv.put("new/k", 0)
                await trio.sleep(1)
                for each in members:
                    each.delay = 0.1
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(compact)
                    await eventually(lambda: members[0].requests[-1][0] == RECLAIM)
                    for each in members:
                        each.delay = 0.001
                    certificate.renew(NARROW, members)
                await use_every_member(kv, members)


# --- Malformed requests, which only a bug in the client can cause --------------------------

MALFORMED = {
    "a lookup": (lambda client: client.find("new/bad", -1), ProtocolError),
    "a read": (lambda client: client.read("new/bad", -1), ProtocolError),
    "a watch": (lambda client: client.newer("new/bad", -2), ProtocolError),
    "a write": (
        lambda client: client.decide("set", "new/bad", -1, b"\1"),
        Unavailable,
    ),
}


@pytest.mark.parametrize("rights", [None, WIDE], ids=["full", "limited"])
@pytest.mark.parametrize("name", MALFORMED)
async def test_a_malformed_request_ends_only_its_call(autojump_clock, name, rights):
    call, error = MALFORMED[name]

    async def at_fault():
        with pytest.raises(error, match=r"'new/bad'.*: this client sent an invalid") as raised:
            await call(kv._client)
        assert error is ProtocolError or raised.value.maybe.val == 1

    async with guarded() as (members, admin):
        with certified(lambda: rights):
            async with open_kv([members[0].address], timeout=math.inf) as kv:
                await map_concurrently(lambda key: kv.put(key, 0), ["new/a", "new/b"])
                await trio.sleep(1)
                with trio.fail_after(1):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(kv.update, "new/a", lambda n: n + 1)
                        nursery.start_soon(at_fault)
                        nursery.start_soon(kv.update, "new/b", lambda n: n + 1)
                await use_every_member(kv, members)
        assert [(await admin.get(key)).ver for key in ("new/a", "new/b")] == [1, 1]
        assert closed(members) == [1, 1, 1]
