"""What a client with a limited certificate can do, and how it is told what it cannot."""

from __future__ import annotations

import pickle
from contextlib import suppress
from functools import partial

import pytest
import trio

from paxoskv import Delete, Denied, LockTimeout, Put, Unavailable, VersionTaken, leases, open_kv
from paxoskv._base.rights import Rights
from paxoskv.member.acceptor.counters import Reason
from paxoskv.member.backup.file import Guarantee
from paxoskv.paxos.ballots import MAX_STEP
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import FAST, Accept, Ballot, Instance, Prepare, Proposal, ProposalId
from paxoskv.paxos.requests import PREPARE, SETTLE
from paxoskv.status import cluster_status
from paxoskv.values import encode_value
from tests.member.backup.files import Recording
from tests.support.calls import CALLS, calls_except, enter
from tests.support.network import STRANGER
from tests.support.waiting import eventually

from .clusters import BILLING, certified, guarded, limited


@pytest.fixture(autouse=True)
def _leases_on_trios_clock(monkeypatch):
    monkeypatch.setattr(leases, "now", trio.current_time)


READS = "get", "latest", "get_many", "history", "scan", "children", "contenders"
READS += "watch", "watch_prefix", "mirror"
MANAGING = "compact", "purge", "change_members"
"""Every other call must need the right to write its key."""

USES = calls_except("members", "token_base") | {  # those need no rights
    "get a version": partial(CALLS["get"], ver=0),
    "get_many": lambda kv, key: kv.get_many(["billing/k", key]),
    "watch after": partial(CALLS["watch"], after=0),
    "contenders": lambda kv, key: kv.contenders(f"{key}.lock"),
    "set": partial(CALLS["set"], ver=1, val="second", exclusive=False),
    "set exclusively": lambda kv, key: kv.set(f"{key}.new", 0, 1),
    "set far ahead": partial(CALLS["set"], ver=7),
    "propose": partial(CALLS["propose"], ver=2),
    "modify": partial(CALLS["modify"], function=lambda _: Delete()),
    "transact": lambda kv, key: kv.transact(
        [], lambda _: dict.fromkeys([key, "billing/t"], Put(1))
    ),
    "transact as a snapshot": CALLS["transact"],
    "delete": lambda kv, key: kv.delete(f"{key}.new"),
    "add": lambda kv, key: kv.add(f"{key}.new"),
    "keep": lambda kv, key: enter(kv.keep(f"{key}.new", 1)),
    "lock": lambda kv, key: enter(kv.lock(f"{key}.new")),
    "claim": partial(CALLS["claim"], wait=0),
    "purge": partial(CALLS["purge"], enable=True),
    "change_members": partial(CALLS["change_members"], add=["elsewhere:1"]),
}
KEYS = "billing/k", "config/k", "other/k"


@pytest.mark.parametrize("name", USES)
async def test_a_call_works_or_is_denied_at_once(autojump_clock, name):
    call = name.split()[0]
    allowed = KEYS[: 2 if call in READS or "snapshot" in name else 0 if call in MANAGING else 1]
    async with guarded(1) as (members, admin):
        for key in KEYS:
            await admin.put(key, "first")
            await admin.put(key, "second")
        for key in KEYS:
            async with limited(members) as kv:
                for _ in ("before the client knows its rights", "afterwards"):
                    if key in allowed:
                        with suppress(VersionTaken, LockTimeout):
                            await USES[name](kv, key)
                        continue
                    with trio.fail_after(0.05), pytest.raises(Denied) as raised:
                        await USES[name](kv, key)
                    text = str(raised.value)
                    assert text.split()[0].rstrip(":") == call
                    assert text.endswith("; it may write 'billing/' and read 'config/'")
                    assert key in text or name in MANAGING
        others = [(each.key, each.ver) async for each in admin.scan(after="c")]
        assert others == [("config/k", 1), ("other/k", 1)]
        assert not any(members[0].host.counters.refusals.values())


async def test_a_denial_shows_the_full_key_and_survives_pickling(autojump_clock):
    async with guarded(1) as (members, _), limited(members, namespace="other/") as kv:
        with pytest.raises(Denied) as raised:
            await kv.put("k", 1)
    assert str(pickle.loads(pickle.dumps(raised.value))) == (
        "put: this certificate may not write 'other/k'; it may write 'billing/' and read 'config/'"
    )


@pytest.mark.parametrize("wait", [0, 60])
async def test_a_reader_does_not_wait_for_a_lock_that_it_could_never_take(autojump_clock, wait):
    async with (
        guarded(1) as (members, admin),
        admin.lock("config/lock"),
        admin.semaphore("config/pool", 1),
        limited(members) as kv,
    ):
        for block in kv.lock("config/lock", wait=wait), kv.semaphore("config/pool", 1, wait=wait):
            with trio.fail_after(0.05), pytest.raises(Denied):
                await enter(block)


async def test_a_deletion_needs_the_whole_prefix(autojump_clock):
    async with guarded(1) as (members, admin), limited(members, Rights(("",), ("a/1",))) as kv:
        written = [await admin.put(key, 1) for key in ("a/1", "a/2")]
        with pytest.raises(Denied, match=r"^delete_prefix 'a/': .* may not write 'a/';"):
            await kv.delete_prefix("a/")
        assert [each async for each in admin.scan()] == written


async def test_a_semaphore_needs_its_waiting_list_before_it_is_busy(autojump_clock):
    async with guarded(1) as (members, _), limited(members, Rights(("",), ("jobs/",))) as kv:
        with pytest.raises(Denied, match="may not write 'jobs#waiters-2'"):
            await enter(kv.semaphore("jobs", 2))


# --- Unfinished writes -----------------------------------------------------------------


async def leave_votes(voters, key, ballot=FAST, val="new"):
    """Leave what a writer of version 1 leaves if it dies after its Accept."""
    proposal = Proposal(ProposalId(STRANGER, 1 + ballot.n), encode_value(val))
    for member in voters:
        await member.ask(Accept(Instance(key, 1), ballot, proposal))


@pytest.mark.parametrize(
    "read",
    [
        lambda kv: kv.get("config/k"),
        lambda kv: kv.get("config/k", 1),
        lambda kv: anext(kv.scan("config/")),
    ],
)
@pytest.mark.parametrize(
    ("voters", "ballot", "is_chosen"),
    [([0], FAST, False), ([0, 1, 2], FAST, True), ([1, 2], Ballot(1, STRANGER), True)],
)
async def test_r6_a_reader_meets_an_unfinished_write_while_a_member_is_down(
    autojump_clock, read, voters, ballot, is_chosen
):
    async with guarded() as (members, admin):
        await admin.put("config/k", "old")
        await leave_votes([members[each] for each in voters], "config/k", ballot)
        members[2].stop()
        async with limited(members) as kv:
            with trio.fail_after(0.5):
                entry = await read(kv)
            assert (entry is not None and entry.val == "new") == is_chosen
            assert kv.attempts == 0
        assert [SETTLE, "config/k", 1] in members[0].requests


async def test_r6_nothing_chosen_is_not_remembered_for_a_later_reader(autojump_clock):
    async with guarded() as (members, _), limited(members) as kv:
        await leave_votes(members[:1], "config/k")
        members[2].stop()
        assert await kv.get("config/k", 1) is None
        members[2].start()
        await leave_votes(members[::2], "config/k", Ballot(50, STRANGER), "later")
        members[2].stop()
        assert (await kv.get("config/k", 1)).val == "later"


async def test_a_slow_settle_does_not_look_like_a_dead_member(autojump_clock):
    async with guarded() as (members, _), limited(members, timeout=30) as kv:
        await leave_votes(members[1:], "config/k", Ballot(1, STRANGER))
        members[2].stop()
        members[0].delay = 1.8  # two phases take longer than a connection may be silent
        connections = len(members[1].tried)
        assert (await kv.get("config/k")).val == "new"
        assert len(members[1].tried) == connections


@pytest.mark.parametrize("voter_fails", [False, True])
async def test_a_read_only_backup_is_a_snapshot(autojump_clock, voter_fails):
    async def fail():
        await eventually(lambda: [SETTLE, "k", 1] in members[0].requests, 0.0001)
        members[0].stop()
        members[2].start()

    async with guarded() as (members, admin), trio.open_nursery() as nursery:
        await admin.put("k", "old")
        await leave_votes(members[:1], "k")
        members[2].stop()
        if voter_fails:
            nursery.start_soon(fail)
        async with limited(members, Rights(read=("",))) as kv:
            contents = await Recording().back_up(kv)
    assert contents.summary.guarantee is Guarantee.SNAPSHOT
    assert contents.latest == {"k": (0, encode_value("old"))}


async def test_r5_the_last_ballot_on_one_key_leaves_ballots_for_the_others(autojump_clock):
    async with guarded() as (members, admin):
        members[2].stop()
        for key, n in ("billing/k", ballots_of(0).stop - 2), ("config/k", 2**45):
            await members[0].ask(Prepare(Instance(key, 0), Ballot(n, STRANGER)))
            await admin.put(key, 1)
        await admin.put("other/k", 1)
        ((n, _),) = [each[3] for each in members[0].requests if each[:2] == [PREPARE, "other/k"]]
        assert n < 3 * MAX_STEP


# --- Rights that change under an open client ---------------------------------------------


async def test_rights_shrink_and_grow_under_an_open_client(autojump_clock):
    async def fails(error, call, *arguments):
        with pytest.raises(error) as raised:
            await call(*arguments)
        assert error is Denied or raised.value.maybe.key == arguments[0]

    rights = Rights(write=("",))
    async with guarded() as (members, admin):
        with certified(lambda: rights):
            async with open_kv([members[0].address]) as kv:
                await kv.put("other/k", 0)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(fails, Denied, anext, kv.watch("other/w"))
                    nursery.start_soon(fails, Denied, anext, kv.watch_prefix("other/w"))
                    await trio.sleep(0.1)
                    for each in members:
                        each.delay = 1.0
                    # The members vote for this write, so `Denied` would be untrue.
                    nursery.start_soon(fails, Unavailable, kv.put, "other/k", 1)
                    nursery.start_soon(fails, Denied, kv.get, "other/r")
                    await trio.sleep(0.1)
                    rights, began = BILLING, trio.current_time()
                    for each in members:
                        each.delay = 0.001
                        each.cut()
                await fails(Denied, kv.put, "other/k", 2)
                await kv.put("billing/k", 1)
                assert trio.current_time() - began < 1
                assert (await admin.get("other/k")).val == 1
                await trio.sleep(10)
                assert all(each.host.counters.refusals[Reason.DENIED] <= 1 for each in members)

                rights = None
                members[0].cut()
                await trio.sleep(1)
                assert (await kv.put("other/k", 2)).ver == 2


async def test_a_limited_client_works_under_a_purged_prefix_but_is_not_told_of_it(autojump_clock):
    async with guarded() as (members, admin), limited(members) as kv:
        await kv.delete("billing/k", 0)
        assert await admin.purge("billing/", enable=True) == 1
        assert (await kv.create("billing/k", 0)).ver == 2
        with certified(lambda: Rights(read=("",))):
            status = await cluster_status([members[0].address], 1)
        assert (status.available, status.purged) == (True, ())
        assert not any(members[0].host.counters.refusals.values())


async def test_rights_that_the_connections_for_renewals_learn_hold_for_all_calls(autojump_clock):
    rights = BILLING
    async with guarded() as (members, _):
        with certified(lambda: rights):
            async with open_kv([members[0].address]) as kv:
                await kv.get("config/k")
                rights = Rights(write=("",))
                async with kv.lock("billing/lock", ttl=1):
                    await trio.sleep(2)
                with certified(lambda: None):
                    await leave_votes(members[1:], "config/k", Ballot(1, STRANGER))
                members[2].stop()
                assert (await kv.get("config/k")).val == "new"
