"""Steps that the tests of copied runs take."""

from __future__ import annotations

from paxoskv.paxos.messages import (
    Commit,
    Drop,
    Instance,
    Proposal,
    ProposalId,
)
from paxoskv.paxos.requests import KIND
from paxoskv.values import encode_value
from tests.support.network import STRANGER


def proposal(ver, size=1):
    return Proposal(ProposalId(STRANGER, 1 + ver), encode_value(bytes([ver]) * size))


async def learn(nodes, letters, key, versions, size=1):
    """Let acceptors know some versions to be chosen, and drop those below."""
    commits = [Commit(Instance(key, v), proposal(v).id, proposal(v, size)) for v in versions]
    for letter in letters:
        await nodes[letter].host.ask([*commits, Drop(commits[0].instance)], 0)


def contents(member):
    keys = member.host.acceptor.keys.after("", "")
    return {
        name: (key.floor, {ver: key.register(ver).chosen for ver in key.chosen})
        for name, key in keys
    }


def sent(member, kind):
    return [each for each in member.requests if each[KIND] == kind]
