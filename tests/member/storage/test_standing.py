"""An acceptor notices if its address was edited although other members cannot know that."""

from __future__ import annotations

from paxoskv._base.identity import Address, Epoch, Identity, Member, new_cluster
from paxoskv.member.storage.keys import Memory
from paxoskv.member.storage.membership import MembershipState, membership_row

A, B, NEW = (Address("127.0.0.1", port) for port in (1, 2, 3))


def state(identity: Identity, epoch: Epoch, *, is_first: bool) -> MembershipState:
    keys, _ = Memory(membership_row(epoch, has_served=True, is_first=is_first)).open()
    return MembershipState(identity, keys)


def moved(identity: Identity) -> Identity:
    return identity._replace(members=(Member(identity.acceptor, NEW),))


def test_an_edited_address_is_noticed_once_members_have_joined() -> None:
    (first,), (joined,) = new_cluster([A]), new_cluster([B])
    grown = Epoch(2, first.members + joined.members)
    assert state(moved(first), first.first_epoch, is_first=True).moved_from is None
    for identity, is_first in ((first, True), (joined, False)):
        assert state(identity, grown, is_first=is_first).moved_from is None
        assert state(moved(identity), grown, is_first=is_first).moved_from == identity.address
