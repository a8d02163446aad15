"""If the members disagree about a key, every error names that key and its version."""

from __future__ import annotations

import pickle
from contextlib import asynccontextmanager

import pytest

from paxoskv import ProtocolError, open_kv
from paxoskv.paxos.messages import Accept, Ballot, Commit, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from tests.support.calls import ON_THE_CLUSTER, calls_except
from tests.support.network import STRANGER, network

from .steps import addresses

BROKEN = Instance("shop/k", 47)
ON_OTHER_VERSIONS = "set", "propose", "settle", "semaphore"
COMPARE_NO_MEMBERS = "mirror", "claim", "purge"
NAME_THE_FULL_KEY = ("compact",)
CALLS = calls_except(*ON_THE_CLUSTER, *ON_OTHER_VERSIONS, *COMPARE_NO_MEMBERS, *NAME_THE_FULL_KEY)
CALLS["get_many"] = lambda kv: kv.get_many(["a", "k"])


def proposal(value):
    """Copies of one process give different values the same id."""
    return Proposal(ProposalId(STRANGER, 1), encode_value(value))


def commit(value):
    return Commit(BROKEN, proposal(value).id, proposal(value))


@asynccontextmanager
async def disagreeing(request):
    async with network() as members, open_kv(addresses(members)) as kv:
        for value, member in enumerate(members):
            await member.ask(request(value))
        yield members, kv.namespaced("shop/")


@pytest.mark.parametrize("name", CALLS)
async def test_the_error_names_the_key_and_the_version(autojump_clock, name):
    async with disagreeing(commit) as (_, kv):
        with pytest.raises(ProtocolError, match=r"'k': .* two proposals .* version 47$") as raised:
            await CALLS[name](kv)
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


async def test_history_names_the_broken_version_and_not_the_latest(autojump_clock):
    async with disagreeing(commit) as (_, kv):
        await kv.set("k", 48, "repaired")
        assert (await kv.get("k")).val == "repaired"
        with pytest.raises(ProtocolError, match=r"^history of 'k': .* version 47$"):
            await kv.history("k")


@pytest.mark.parametrize("call", [lambda kv: kv.get("k", 47), lambda kv: kv.set("k", 47, 9)])
async def test_so_does_the_error_about_votes(autojump_clock, call):
    def accept(value):
        return Accept(BROKEN, Ballot(5, STRANGER), proposal(value))

    async with disagreeing(accept) as (_, kv):
        with pytest.raises(ProtocolError, match=r"'k'.* two proposals .* version 47$"):
            await call(kv)


async def test_so_does_a_member_that_is_told_of_another_choice(autojump_clock):
    async with disagreeing(commit) as (members, _):
        with pytest.raises(ProtocolError, match=r"version 47 of 'shop/k'$"):
            members[0].host.acceptor.handle(Commit(BROKEN, ProposalId(STRANGER, 2), None))
