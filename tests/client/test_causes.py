"""The error of a timeout, and the log of slow calls, name the true cause and no other."""

from __future__ import annotations

import logging
import re
import sys
from functools import partial

import pytest
import trio

from paxoskv import Unavailable, VersionTaken
from tests.support.network import network

from .steps import warm
from .together import together
from .turns.distant import clients

CAUSES = {
    "members": "member|acceptors|connections",
    "distance": "too short",
    "rivals": "other proposers|its turn|writers of the key",
    "own writes": "another write of this client",
    "backlog": "backlog",
    "program": "this program|its function",
    "loop": "loop",
}
CALLS = {"get": (), "set": (0, 1), "put": (1,), "update": (bool,), "add": ()}


def named(text):
    return {cause for cause, pattern in CAUSES.items() if re.search(pattern, text)}


@pytest.fixture(params=["error", "log"])
def texts(request, caplog):
    """Return a function that makes calls, and returns their errors, or the log about them."""
    is_log = request.param == "log"
    caplog.set_level(logging.DEBUG if is_log else logging.INFO)  # that of the root logger

    async def made(kv, name, keys, pause, timeout):
        async def call(number, key):
            await trio.sleep(number * pause)
            try:
                await getattr(kv.with_timeout(timeout), name)(key, *CALLS[name])
            except Unavailable as error:
                errors.append(str(error))
            except VersionTaken:
                pass

        errors = []
        caplog.clear()
        await together(*[partial(call, *each) for each in enumerate(keys)])
        logged = [each.getMessage() for each in caplog.records if each.name.endswith(".slow")]
        return [each for each in logged if each.startswith(name)] if is_log else errors

    made.is_log = is_log
    return made


def check(texts, cause, *fair):
    assert texts
    for each in texts:
        assert named(each) - {*fair} == {cause}, each


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("fault", ["stop", "freeze"])
@pytest.mark.parametrize("lasts", [0.7, 9])
async def test_an_outage_is_blamed_on_members(autojump_clock, texts, name, fault, lasts):
    """The calls at its end are late too, although a quorum answers by then."""

    async def recover():
        await trio.sleep(lasts)
        for member in members[1:]:
            member.start() if fault == "stop" else member.thaw()

    async with network() as members, clients(members, [0.005]) as (kv,):
        await warm(kv)
        for member in members[1:]:
            getattr(member, fault)()
        found, _ = await together(partial(texts, kv, name, map(str, range(40)), 0.01, 0.5), recover)
    check(found, "members", *["loop"] * (lasts < 1 and not texts.is_log))
    assert not any(members[0].address in each for each in found)


async def test_an_outage_after_rivals_is_not_blamed_on_them(autojump_clock, texts):
    async def count(kv):
        for _ in range(10):
            await kv.add("hot")

    async with network() as members, clients(members, [0.005] * 2) as opened:
        await together(*[partial(count, kv) for kv in opened])
        members[1].stop()
        members[2].stop()
        check(await texts(opened[0], "add", ["hot"], 0, 0.4), "members")


@pytest.mark.parametrize("name", ["put", "update", "add"])
async def test_rivals_are_named(autojump_clock, texts, name):
    async def write(rival):
        while True:
            await rival.put("hot", 1)

    async with network() as members, clients(members, [0.02] * 11) as (kv, *rivals):
        await warm(kv)
        async with trio.open_nursery() as nursery:
            for rival in rivals:
                nursery.start_soon(write, rival)
            await trio.sleep(1)
            check(await texts(kv, name, ["hot"], 0, 0.4), "rivals")
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("name", ["put", "update"])
async def test_a_lone_client_blames_its_own_writes(autojump_clock, texts, name):
    async with network() as members, clients(members, [0.005]) as (kv,):
        await warm(kv)
        check(await texts(kv, name, ["one"] * 100, 0.002, 0.3), "own writes")


@pytest.mark.parametrize("fault", ["silence", "distance"])
async def test_the_only_client_of_a_lock_blames_no_other(autojump_clock, fault):
    async with network() as members, clients(members, [0.005]) as (kv,):
        await warm(kv)
        for member in members:
            member.freeze() if fault == "silence" else member.set_distance(kv, 0.04)
        await kv.get("a") if fault == "distance" else None
        with pytest.raises(Unavailable) as caught:
            async with kv.with_timeout(0.1).lock("job"):
                pass
    assert "other clients" not in str(caught.value)
    assert (members[0].address if fault == "silence" else "too") in str(caught.value)


async def test_distance_is_named_without_doubt(autojump_clock):
    async with network() as members, clients(members, [0.15]) as (kv,):
        await warm(kv)
        with pytest.raises(Unavailable) as caught:
            await kv.with_timeout(0.45).update("new", bool)
    check([str(caught.value)], "distance")


async def test_a_first_set_blames_the_connections(autojump_clock, texts):
    async with network() as members:
        for member in members:
            member.freeze()
        async with clients(members, [0.005]) as (kv,), trio.open_nursery() as nursery:
            nursery.start_soon(thaw_after, members, 0.6)
            found = await texts(kv, "set", ["a"], 0, 5 if texts.is_log else 0.605)
    check(found, "members")


async def thaw_after(members, seconds):
    await trio.sleep(seconds)
    for member in members:
        member.thaw()


@pytest.mark.parametrize("seconds", [0.49, 0.6])
async def test_a_blocked_loop_is_named_alone_or_beside_members(autojump_clock, texts, seconds):
    async def block():
        await trio.sleep(0.002)
        autojump_clock.jump(seconds)

    async with network() as members, clients(members, [0.005]) as (kv,):
        await warm(kv)
        await trio.sleep(1)
        found, _ = await together(partial(texts, kv, "update", ["new"], 0, 0.5), block)
    check(found, "loop", *["members"] * (not texts.is_log))


async def enter(block):
    async with block:
        pass


WAITS = {
    "put": lambda kv: kv.put("key", 2),
    "watch": lambda kv: anext(kv.watch("new")),
    "lock": lambda kv: enter(kv.lock("a", wait=0.5)),
    "claim": lambda kv: enter(kv.claim("jobs/", wait=0.5)),
}
"""Calls that time out while they wait for something other than their own request."""


@pytest.mark.parametrize("name", WAITS)
@pytest.mark.parametrize("is_blocked", [True, False], ids=["blocked loop", "stopped members"])
async def test_a_wait_that_blames_members_admits_a_blocked_loop(autojump_clock, name, is_blocked):
    async def disturb():
        await trio.sleep(0.002)
        if name == "watch":  # let it read the key, and send its first poll
            await trio.sleep(0.01 + 0.5 / 3 + 0.002)
        if is_blocked:
            autojump_clock.jump(5)
        else:
            for member in members:
                member.stop()

    async with network() as members, clients(members, [0.005], timeout=0.5) as (kv,):
        await warm(kv)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kv.with_timeout(99).put, "key", 1)
            nursery.start_soon(disturb)
            await trio.sleep(0.001)
            with pytest.raises(Unavailable, match=members[0].address) as raised:
                await WAITS[name](kv)
            nursery.cancel_scope.cancel()
    assert ("loop" in named(str(raised.value))) == is_blocked, raised.value


async def test_the_log_costs_batched_calls_little(autojump_clock, caplog):
    async def function_calls(level):
        caplog.set_level(level)
        await kv.get_many(keys)
        events = []
        sys.setprofile(lambda _, event, __: events.append(event))
        try:
            await kv.get_many(keys)
        finally:
            sys.setprofile(None)
        return events.count("call") + events.count("c_call")

    keys = [*map(str, range(1500))]  # so many that the varying work of trio hardly counts
    async with network() as members, clients(members, [0.03]) as (kv,):
        await warm(kv)
        assert await function_calls(logging.DEBUG) < 1.05 * await function_calls(logging.INFO)
