"""The premise of rule R13: an acceptor that was removed is never added again.

The cluster keeps no list of former members. Each acceptor remembers on its own disk that it was
one. It must answer in the current epoch before it is added, and so learns of its removal first.
"""

from __future__ import annotations

from functools import partial
from random import Random

import pytest
import trio

from paxoskv import ChangeRefused, open_kv
from paxoskv._base.identity import Address, Member
from paxoskv.client.admin import current_epoch, replace_member
from paxoskv.client.client import open_client
from paxoskv.paxos.messages import MEMBERS
from paxoskv.paxos.requests import ACCEPT, PREPARE
from tests.support.network import ROUND_TRIP
from tests.support.waiting import eventually

from .lettered import at, lettered_cluster

REFUSAL = "was removed, and cannot come back"


until = partial(eventually, interval=ROUND_TRIP / 4)


async def assert_refused(members, add, remove=""):
    async with open_kv(at(members)) as kv:
        with pytest.raises(ChangeRefused, match=REFUSAL):
            await kv.change_members(add=at(add), remove=at(remove))
        assert await kv.members() == at(members)


@pytest.mark.heavy
@pytest.mark.parametrize("is_founder", [True, False])
@pytest.mark.parametrize("is_down", [True, False])
async def test_r13_a_removed_acceptor_is_refused(autojump_clock, is_founder, is_down):
    async with lettered_cluster("abcr" if is_founder else "abc") as nodes:
        if not is_founder:
            await nodes.change("abc", "abcr")
        if is_down:
            nodes.stop("r")
        await nodes.change("abcr", "abc")
        for _ in range(2):
            nodes.restart("r")
            await assert_refused("abc", add="r")


@pytest.mark.heavy
@pytest.mark.parametrize("is_down", [True, False])
async def test_r13_it_is_refused_when_nobody_else_remembers_it(autojump_clock, is_down):
    """Its fellow members are gone, and the others keep only the latest list of members."""
    async with lettered_cluster("abr", keep=1) as nodes:
        if is_down:
            nodes.stop("r")
        await nodes.change("abr", "ab")
        await nodes.change("ab", "cd")
        nodes.stop("ab")
        for old, new in ("cd", "de"), ("de", "ef"):
            await nodes.change(old, new)
        nodes.restart("r")
        await assert_refused("ef", add="r")
        await assert_refused("ef", add="r", remove="ef")


async def test_r13_it_is_refused_at_another_address(autojump_clock):
    async with lettered_cluster("abr") as nodes:
        nodes.stop("r")
        await nodes.change("abr", "ab")
        identity = nodes["r"].identity
        moved = identity._replace(members=(Member(identity.acceptor, Address("z", 1)),))
        nodes.net.run(moved, storage=nodes["r"].storage)
        await assert_refused("ab", add="z")


async def test_r13_it_is_refused_as_the_replacement_of_its_successor(autojump_clock):
    async with lettered_cluster("abr") as nodes, open_kv(at("ab")) as kv:
        removed = nodes["r"]
        nodes.stop("r")
        nodes.join("r")
        await kv.change_members(add=at("r"), remove=at("r"))
        nodes.stop("r")
        nodes.net.run(removed.identity, storage=removed.storage)
        await assert_refused("abr", add="r", remove="r")


async def test_r13_a_removal_that_has_begun_cannot_be_taken_back(autojump_clock):
    async with lettered_cluster("abr") as nodes, open_kv(at("ab")) as kv:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.change, "abr", "ab")
            await until(lambda: nodes.epoch("r") == 1)
            nursery.cancel_scope.cancel()
        assert nodes.epoch("a") < 2
        with pytest.raises(ChangeRefused, match=REFUSAL):
            await kv.change_members(add=at("r"))
        assert await kv.members() == at("ab")


async def test_r13_a_slow_client_does_not_add_what_others_have_added_and_removed(autojump_clock):
    async with lettered_cluster() as nodes, open_kv(at("abc"), timeout=60) as slow:
        nodes.join("r")

        async def add():
            with pytest.raises(ChangeRefused, match=REFUSAL):
                await slow.change_members(add=at("r"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(add)
            await until(lambda: len(nodes["r"].frames) > 1)  # it has accepted r as a newcomer
            for member in nodes.values():
                member.distances[nodes["r"].frames[0].client] = 0.5
            await nodes.change("abc", "abcr")
            await nodes.change("abcr", "abc")
        assert await slow.members() == at("abc")


async def test_r13_only_an_acceptor_that_never_served_may_be_listed_again(autojump_clock):
    """A newcomer was down from before it was added until after it was removed.

    It cannot know that it was ever listed. That is safe, because it has no promise and no vote.
    """
    async with lettered_cluster() as nodes:
        nodes.join("r")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.change, "abc", "abcr")
            await until(lambda: [ACCEPT, MEMBERS] in [each[:2] for each in nodes["a"].requests])
            nodes.stop("r")
        async with open_kv(at("abc")) as kv:
            await kv.put("foo", 1)
        await nodes.change("abcr", "abc")
        assert nodes.epoch("r") == 0
        assert not {PREPARE, ACCEPT} & {each[0] for each in nodes["r"].requests}
        nodes.restart("r")
        await nodes.change("abc", "abcr")
        assert await nodes["r"].knows("foo", 0)


@pytest.mark.parametrize("is_down", [True, False])
async def test_r13_it_cannot_take_the_place_of_a_member_by_id(autojump_clock, is_down):
    """That is how a member with an empty volume asks to be added."""
    async with lettered_cluster("abcr") as nodes:
        if is_down:
            nodes.stop("r")
        await nodes.change("abcr", "abc")
        nodes.restart("r")
        removed = Member(nodes["r"].identity.acceptor, Address("r", 1))
        async with open_client((Address("a", 1),), 5, Random(0)) as client:
            with trio.fail_after(100 * ROUND_TRIP), pytest.raises(ChangeRefused, match=REFUSAL):
                await replace_member(client, nodes["c"].identity.acceptor, removed)
            assert (await current_epoch(client)).number == 2
