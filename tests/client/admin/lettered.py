"""A cluster on a network in memory, whose acceptors are named by letters."""

from __future__ import annotations

from contextlib import asynccontextmanager

from paxoskv import open_kv
from paxoskv._base.identity import Address, Epoch, Member, new_cluster
from paxoskv.member.storage.keys import Memory
from paxoskv.member.storage.membership import membership_row
from paxoskv.paxos.messages import FAST, MEMBERS, Accept, Instance, Proposal, ProposalId
from paxoskv.values import encode_value
from paxoskv.wire.epochs import epoch_array
from tests.support.network import STRANGER, in_memory


def at(letters):
    """Return the addresses of acceptors."""
    return [f"{letter}:1" for letter in letters]


class LetteredCluster(dict):
    """The acceptors, by their letters."""

    def __init__(self, net, letters, keep):
        identities = new_cluster([Address(letter, 1) for letter in letters])
        super().__init__({each.address.host: net.run(each, keep=keep) for each in identities})
        self.net = net
        self._first = identities[0]

    def join(self, letters):
        """Run newcomers."""
        for letter in letters:
            (alone,) = new_cluster([Address(letter, 1)])
            storage = Memory(membership_row(self._first.first_epoch, has_served=False))
            self[letter] = self.net.run(
                alone._replace(cluster=self._first.cluster), storage=storage
            )

    def stop(self, letters):
        for letter in letters:
            self[letter].stop()

    def restart(self, letter):
        """Let an acceptor forget all that it would not have on disk."""
        old = self[letter]
        old.stop()
        self[letter] = self.net.run(old.identity, storage=old.storage)

    def epoch(self, letter):
        return self[letter].host.membership.epoch.number

    async def change(self, old, new):
        """Change the members with a client of its own, and run the newcomers that it takes."""
        self.join([letter for letter in new if letter not in self])
        async with open_kv(at(old)) as kv:
            members = await kv.change_members(
                add=at(each for each in new if each not in old),
                remove=at(each for each in old if each not in new),
            )
        assert sorted(members) == at(new)


@asynccontextmanager
async def lettered_cluster(letters="abc", keep=16):
    async with in_memory() as net:
        yield LetteredCluster(net, letters, keep)


async def abandon(nodes, new: str, *, has_begun: bool) -> None:
    """Get a change from a, b and c chosen. Unless it has begun, nobody knows that it is chosen."""
    nodes.join([letter for letter in new if letter not in nodes])
    coming = (Member(nodes[each].identity.acceptor, nodes[each].identity.address) for each in new)
    change = Epoch(1, nodes["a"].identity.members, (*coming,))
    proposal = Proposal(ProposalId(STRANGER, 1), encode_value(epoch_array(change)))
    for letter in "abc":
        await nodes[letter].ask(Accept(Instance(MEMBERS, 0), FAST, proposal))
    if has_begun:
        nodes["a"].host.enter(change)
