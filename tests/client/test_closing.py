"""Closing a client ends every call that waits in it, wherever it waits. No call has a timeout."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from paxoskv import KV, Compacted, VersionTaken, open_kv
from paxoskv.limits import MAX_TURN_TIME
from paxoskv.paxos.messages import FAST, Accept, Ballot, Instance, Prepare, Proposal, ProposalId
from paxoskv.paxos.requests import READ
from paxoskv.wire.messages import Turn
from tests.support.calls import CALLS, enter
from tests.support.network import ROUND_TRIP, STRANGER, Member, network
from tests.support.waiting import eventually
from tests.tiers import sample

from .steps import addresses, coordinator_of, warm


@dataclass
class Scene:
    """A client that will be closed, and a rival that never queues.

    Attributes:
        ends: the type of the error of each call that has ended; None if it has returned.
    """

    members: list[Member]
    nursery: trio.Nursery
    kv: KV
    rival: KV
    calls: int = 0
    ends: list[type[Exception] | None] = field(default_factory=list)

    def start(self, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Make a call in a task that outlives the client."""

        async def call() -> None:
            try:
                await function(*args)
            except Exception as error:  # noqa: BLE001 - the test compares it
                self.ends.append(type(error))
            else:
                self.ends.append(None)

        self.calls += 1
        self.nursery.start_soon(call)

    def freeze(self) -> None:
        for member in self.members:
            member.freeze()

    async def lose(self) -> int:
        """Read "foo", lose the next version, and return that."""
        seen = await self.kv.get("foo")
        await self.rival.put("foo", 0)
        with pytest.raises(VersionTaken):
            await self.kv.set("foo", seen.ver + 1, 1)
        return seen.ver + 1

    async def take_turn(self) -> None:
        """Let a stranger take the turn of "foo"."""
        await coordinator_of(self.members, "foo").ask(Turn("foo", round(1000 * MAX_TURN_TIME)))


@asynccontextmanager
async def closed_at_the_end(*, is_reachable=True):
    """Open a client. All calls must still wait at the end of the block, and fail right then."""
    async with (
        network() as members,
        open_kv(addresses(members), courtesy=False) as rival,
        trio.open_nursery() as nursery,
    ):
        await warm(rival)
        await rival.put("foo", 0)
        for member in [] if is_reachable else members:
            member.stop()
        async with open_kv(addresses(members), timeout=math.inf) as kv:
            if is_reachable:
                await warm(kv)
            yield (scene := Scene(members, nursery, kv, rival))
            assert not scene.ends
        await wait_all_tasks_blocked()
        assert scene.ends == [trio.ClosedResourceError] * scene.calls
        nursery.cancel_scope.cancel()


USES = {name: partial(call, key="foo") for name, call in CALLS.items()} | {
    "get of a version": lambda kv: kv.get("foo", 0),
    "get_many": lambda kv: kv.get_many(["foo", "bar"]),
    "set": lambda kv: kv.set("foo", 1, 1),
    "update": lambda kv: kv.update("foo", lambda _: 1),
    "change_members": lambda kv: kv.change_members(add=["member9:1"]),
    "purge": lambda kv: kv.purge("f", enable=True),
}


@pytest.mark.parametrize("name", USES)
@pytest.mark.parametrize("is_reachable", [False, True], ids=["unknown cluster", "no quorum"])
async def test_a_call_that_waits_for_the_members(autojump_clock, name, is_reachable):
    """The second call may wait behind the first one, as at the lock of a key."""
    async with closed_at_the_end(is_reachable=is_reachable) as scene:
        scene.freeze()
        for kv in scene.kv, scene.kv.namespaced("").with_timeout(math.inf):
            scene.start(USES[name], kv)
        await trio.sleep(3)


@pytest.mark.parametrize("name", ["scan", "children", "watch", "watch_prefix"])
async def test_tasks_that_share_an_iterator(autojump_clock, name):
    async with closed_at_the_end() as scene:
        scene.freeze()
        iterator = getattr(scene.kv, name)("f")
        for _ in range(3):
            scene.start(anext, iterator)
        await trio.sleep(1)


# --- other writers ---------------------------------------------------------------------------


async def test_an_update_that_waits_for_the_lock_of_its_key_calls_no_function(autojump_clock):
    seen = []
    async with closed_at_the_end() as scene:
        await scene.kv.get("foo")
        scene.freeze()
        scene.start(scene.kv.put, "foo", 1)
        await trio.sleep(0.1)
        scene.start(scene.kv.update, "foo", seen.append)
        await trio.sleep(0.1)
    assert not seen


@pytest.mark.parametrize("name", ["set", "put", "update", "add", "delete"])
@pytest.mark.parametrize("stands_by", [True, False])
async def test_a_write_that_waits_for_its_turn(autojump_clock, name, stands_by):
    async with closed_at_the_end() as scene:
        for member in scene.members:
            member.delay = 0.02 if stands_by else ROUND_TRIP
        await warm(scene.kv)
        ver = await scene.lose()
        await trio.sleep(0.1)
        await scene.take_turn()
        call = partial(scene.kv.set, "foo", ver + 1, 1) if name == "set" else None
        scene.start(call or partial(USES[name], scene.kv))
        await trio.sleep(0.3)


async def test_a_set_of_a_loop_that_has_lost_and_waits_for_its_turn(autojump_clock):
    async def skip_ahead(kv):
        ver = 2
        while True:
            with pytest.raises(VersionTaken) as caught:
                await kv.set("foo", ver, 1)
            ver = caught.value.latest.ver + 1

    async with closed_at_the_end() as scene:
        await scene.lose()
        await scene.take_turn()
        scene.start(skip_ahead, scene.kv)
        for _ in range(10):
            await scene.rival.put("foo", 0)


async def test_a_set_of_a_loop_that_reads_the_versions_that_it_has_missed(autojump_clock):
    async with closed_at_the_end() as scene:
        coordinator = coordinator_of(scene.members, "foo")
        for member in scene.members:
            member.delay = 0.02
        await warm(scene.kv)
        await scene.kv.get("foo")
        for ver in 1, 2, 4:
            await scene.rival.set("foo", ver, 0)
        await scene.rival.get("bar")  # this frame commits the last
        await scene.take_turn()
        with pytest.raises(VersionTaken):
            await scene.kv.set("foo", 1, 1)
        scene.start(scene.kv.set, "foo", 2, 1)
        await eventually(lambda: [READ, "foo", 3] in coordinator.requests)
        coordinator.freeze()


@pytest.mark.parametrize("has_turn", [False, True], ids=["the turn", "the set of another task"])
async def test_the_reads_of_loops_that_wait_for(autojump_clock, has_turn):
    async def retry(armed):
        for _ in range(2):
            seen = await scene.kv.get("foo")
            await scene.rival.put("foo", 0)
            await trio.sleep(0.03)  # so the turn is kept for as long
            with pytest.raises(VersionTaken):
                await scene.kv.set("foo", seen.ver + 1, 1)
        armed.set()
        await go.wait()
        await scene.kv.get("foo")
        await scene.kv.get("bar", 0)  # the first task gets here, and takes its time
        await anext(scene.kv.watch("bar"))

    go = trio.Event()
    async with closed_at_the_end() as scene:
        for _ in range(3):
            scene.start(retry, armed := trio.Event())
            await armed.wait()
        await trio.sleep(0.1)
        if not has_turn:
            await scene.take_turn()
        go.set()
        await trio.sleep(0.02)


async def test_a_write_that_pauses_after_a_lost_ballot(autojump_clock):
    async with network() as members, trio.open_nursery() as nursery:
        paused = trio.Event()
        for member in members:
            await member.ask(Prepare(Instance("foo", 0), Ballot(9, STRANGER)))
        async with open_kv(
            addresses(members), timeout=math.inf, backoff=lambda *_: paused.set() or 1000
        ) as kv:
            scene = Scene(members, nursery, kv, kv)
            scene.start(kv.set, "foo", 0, 1)
            await paused.wait()
        await wait_all_tasks_blocked()
        assert scene.ends == [trio.ClosedResourceError]


# --- disk space ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["set", "put"])
async def test_a_write_that_pauses_before_it_is_refused(autojump_clock, name):
    async with closed_at_the_end() as scene:
        for member in scene.members:
            member.run_short_of_space()
        await trio.sleep(1)
        scene.start(getattr(scene.kv, name), "new", *[0, 1][name == "put" :])
        await trio.sleep(20 * ROUND_TRIP)


async def test_a_set_that_asks_a_silent_member_for_its_vote(autojump_clock):
    async with closed_at_the_end() as scene:
        for member in scene.members:
            member.run_short_of_space()
        await trio.sleep(1)
        scene.members[0].freeze()
        scene.start(scene.kv.set, "new", 0, 1)
        await trio.sleep(0.2)


async def test_a_deletion_that_asks_a_silent_member_for_room(autojump_clock):
    async with closed_at_the_end() as scene:
        scene.members[0].run_short_of_space()
        await trio.sleep(1)
        scene.members[0].freeze()
        scene.start(scene.kv.delete_prefix, "f")
        await trio.sleep(0.2)


@pytest.mark.parametrize("name", ["compact", "purge", "change_members"])
async def test_an_administrative_call_that_waits_for_one_member(autojump_clock, name):
    async with closed_at_the_end() as scene:
        scene.members[0].freeze()
        scene.start(USES[name], scene.kv)
        await trio.sleep(0.2)


async def test_a_scan_that_asks_whether_the_members_are_filled(autojump_clock, monkeypatch):
    async def find(*_):
        await trio.sleep(1)

    async with closed_at_the_end() as scene:
        monkeypatch.setattr("paxoskv.client._pages._newcomers.Newcomers.find", find)
        for member in scene.members[:2]:  # a key that the pages leave open
            vote = Proposal(ProposalId(STRANGER, 1), b"\x01")
            await member.ask(Accept(Instance("open", 0), FAST, vote))
        scene.start(anext, scene.kv.scan())
        await trio.sleep(0.2)


# --- changes and leases ----------------------------------------------------------------------


async def test_watches_and_mirrors_that_wait_for_a_change(autojump_clock):
    async def follow(mirror):
        async with mirror:
            await mirror.wait()

    async with closed_at_the_end() as scene:
        scene.start(anext, scene.kv.watch("bar"))
        scene.start(anext, scene.kv.watch_prefix("b"))
        scene.start(follow, scene.kv.mirror("f"))
        await trio.sleep(3)


async def test_waiters_for_a_lock_a_permit_and_a_job(autojump_clock):
    async def hold(task_status):
        async with scene.rival.lock("lock"), scene.rival.semaphore("pool", 1):
            task_status.started()
            await trio.sleep_forever()

    async with closed_at_the_end() as scene:
        await scene.nursery.start(hold)
        for block in scene.kv.lock("lock"), scene.kv.semaphore("pool", 1), scene.kv.claim("jobs/"):
            scene.start(enter, block)
            scene.start(enter, block)
        await trio.sleep(1)


async def test_a_claim_that_pauses_before_it_retries_a_job(autojump_clock):
    async with closed_at_the_end() as scene:
        await scene.rival.put("jobs/1", 1)
        with suppress(LookupError):
            async with scene.kv.claim("jobs/"):
                raise LookupError
        scene.start(enter, scene.kv.claim("jobs/", wait=0))
        await trio.sleep(10 * ROUND_TRIP)


@pytest.mark.parametrize("call", [lambda held: held.wait_lost(), lambda held: held.set(2)])
async def test_a_call_on_a_lease_that_is_still_held(autojump_clock, call):
    async with closed_at_the_end() as scene:
        held = await scene.kv.keep("alive", 1, ttl=60).acquisition().acquire()
        scene.freeze()
        scene.start(call, held)
        await trio.sleep(0.1)


# --- any moment ------------------------------------------------------------------------------


async def test_a_wait_that_begins_just_after_the_close(autojump_clock):
    async with closed_at_the_end() as scene:
        pass
    with trio.fail_after(1), pytest.raises(trio.ClosedResourceError):
        await scene.kv._client.lifetime.until_closed(trio.sleep_forever)


@pytest.mark.heavy
@pytest.mark.parametrize("moment", sample(range(40, 120, 4), [40, 64, 88]))
async def test_loops_on_a_busy_key_at_any_moment(autojump_clock, moment):
    async def repeat(call, kv):
        while True:
            with suppress(VersionTaken, Compacted):
                await call(kv)

    async def compare_and_set(kv):
        seen = await kv.get("foo")
        await trio.lowlevel.checkpoint()
        await kv.set("foo", seen.ver + 1, 1)

    async def update():
        async with open_kv(addresses(scene.members)) as other:
            await repeat(USES["update"], other)

    async with closed_at_the_end() as scene:
        scene.nursery.start_soon(update)
        for call in [compare_and_set] * 3 + [USES[name] for name in ("add", "history", "scan")]:
            scene.start(repeat, call, scene.kv)
        await trio.sleep(moment * 1.01 * ROUND_TRIP)
