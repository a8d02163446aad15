"""When a member votes at a pair ballot, and how it journals that vote."""

from __future__ import annotations

from itertools import count

import pytest

from paxoskv._base.identity import Address, Epoch, new_cluster
from paxoskv.errors import ProtocolError
from paxoskv.member.acceptor._records import decode_record
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.eras import ballots_of
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Chosen,
    Commit,
    Instance,
    Prepare,
    Proposal,
    ProposalId,
    Read,
    Refusal,
    Vote,
    Voted,
)
from paxoskv.paxos.purging import PURGED, Purge
from paxoskv.paxos.requests import ACCEPT, READ, implicit_reply
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import open_requests, requests_payload
from paxoskv.wire.messages import Trace

from .serving import ME, SlowDisk

pytestmark = pytest.mark.usefixtures("small_journal")

RIVAL = b"r" * 16
PREVIOUS, NEXT = Instance("foo", 4), Instance("foo", 5)
SERIAL = 8
"""The serial of the previous version. It leaves out the last of three sorted members."""

MINE, THEIRS = Proposal(ProposalId(ME, 1), b"mine"), Proposal(ProposalId(RIVAL, 1), b"theirs")
ASK_PAIR = Accept(NEXT, FAST, MINE, after=SERIAL)
PAIR_BALLOT = Ballot(1, bytes(8) + b"mmmmmmmn")
"""Eight zero bytes, and the last eight bytes of the id plus the serial."""

NUMBERS = count(1000)


def identities(size: int = 3):
    cluster = new_cluster([Address("member", port) for port in range(1, size + 1)])
    return sorted(cluster, key=lambda identity: identity.acceptor)


def ask(host: Host, *requests, sender=ME, number=None, chosen=()):
    arrays = [to_array(each, sender) for each in requests]
    payload = requests_payload(number or next(NUMBERS), arrays, chosen, host.acceptor.epoch)
    replies = dict(host.answer(sender, payload).replies)
    return [replies.get(index) or implicit_reply(array) for index, array in enumerate(arrays)]


def previous(serial: int = SERIAL, instance: Instance = PREVIOUS) -> Accept:
    return Accept(instance, FAST, Proposal(ProposalId(RIVAL, serial), b"previous"))


def commit(accept: Accept) -> Commit:
    return Commit(accept.instance, accept.proposal.id, accept.proposal)


def member(*earlier, index: int = 0, size: int = 3) -> Host:
    """Return the member with this index among the sorted ones, after a rival's requests."""
    host = Host(identities(size)[index], Memory())
    ask(host, *earlier, sender=RIVAL)
    return host


def vote_of(host: Host, instance: Instance = NEXT):
    (report,) = ask(host, Read(instance))
    return report.voted


def assert_votes_at_ballot_0(host: Host, accept: Accept = ASK_PAIR) -> None:
    (reply,) = ask(host, accept)
    assert type(reply) is Voted
    assert not reply.in_pair
    assert vote_of(host).ballot == FAST


@pytest.mark.parametrize("serial", [6, 7, 8])
@pytest.mark.parametrize("is_committed", [False, True])
async def test_r4_the_serial_of_the_previous_version_names_the_two_that_vote(serial, is_committed):
    earlier = commit(previous(serial)) if is_committed else previous(serial)
    for index in range(3):
        host, in_pair = member(earlier, index=index), index != serial % 3
        assert ask(host, ASK_PAIR._replace(after=serial)) == [Voted(5, in_pair=in_pair)]
        assert vote_of(host) == Vote(PAIR_BALLOT if in_pair else FAST, MINE)


@pytest.mark.parametrize("size", [1, 2, 4, 5])
async def test_r4_only_a_cluster_of_three_has_pairs(size):
    assert_votes_at_ballot_0(member(previous(), size=size))


async def test_r13_a_joint_epoch_has_no_pairs_even_if_it_has_three_members():
    host = member(commit(previous()))
    members = host.identity.members
    remaining = tuple(sorted(members)[:2])
    host.enter(Epoch(1, members, remaining))
    with pytest.raises(ProtocolError):
        ask(host, ASK_PAIR)
    assert vote_of(host) is None


async def test_r13_the_pair_ballot_of_a_later_era_has_the_first_number_of_that_era():
    host = member(commit(previous()))
    host.enter(Epoch(2, host.identity.members))
    assert ask(host, ASK_PAIR) == [Voted(5, in_pair=True)]
    assert vote_of(host).ballot == PAIR_BALLOT._replace(n=ballots_of(2).start)


@pytest.mark.parametrize("after", [0, SERIAL])
@pytest.mark.parametrize("senders", [(ME, RIVAL), (RIVAL, ME)])  # either tag may be the higher one
async def test_r4_only_the_first_vote_for_a_version_may_be_at_a_pair_ballot(after, senders):
    host, (first, second) = member(previous()), senders
    proposals = {ME: MINE, RIVAL: THEIRS}
    ask(host, Accept(NEXT, FAST, proposals[first], after=after), sender=first)
    vote = vote_of(host)
    (reply,) = ask(host, ASK_PAIR._replace(proposal=proposals[second]), sender=second)
    assert type(reply) is Refusal
    assert reply.voted == vote == vote_of(host)
    assert vote.proposal == proposals[first]


async def test_r11_a_resent_request_is_told_of_its_pair_vote():
    host = member(previous())
    ask(host, ASK_PAIR)
    assert ask(host, ASK_PAIR) == [Refusal(PAIR_BALLOT, Vote(PAIR_BALLOT, MINE), 5)]


async def test_r2_the_lowest_ballot_of_any_client_is_above_the_pair_ballots():
    lowest = Ballot(1, bytes(7) + b"\x01" + bytes(8))
    host = member(previous())
    ask(host, Prepare(NEXT, lowest), sender=lowest.proposer)
    assert ask(host, ASK_PAIR) == [Refusal(lowest, None, 4)]
    assert vote_of(host) is None


@pytest.mark.parametrize("is_committed", [False, True])
async def test_r4_a_claim_of_another_serial_gets_no_pair_vote(is_committed):
    """The member's vote may have lost, or the client may have outlived a rollback."""
    other = previous(SERIAL + 3)  # it even names the same pair
    assert_votes_at_ballot_0(member(commit(other) if is_committed else other))


async def test_r4_the_members_own_vote_names_no_pair_without_a_claim():
    """That vote may have lost, and the winner may name another pair."""
    assert_votes_at_ballot_0(member(previous()), ASK_PAIR._replace(after=0))


@pytest.mark.parametrize("top", [None, 3, 6])
async def test_r4_a_member_whose_top_is_not_the_previous_version_casts_no_pair_vote(top):
    earlier = [] if top is None else [commit(previous(instance=Instance("foo", top)))]
    assert_votes_at_ballot_0(member(*earlier))


async def test_r9_the_tombstone_of_a_purge_names_no_pair():
    """Other members may still have the tombstone that it has replaced, with another serial."""
    host = member(commit(previous(instance=Instance("foo", 3))), Purge("f", "g", 4, ()))
    assert ask(host, Read(PREVIOUS)) == [Chosen(PURGED, 4)]
    assert_votes_at_ballot_0(host, ASK_PAIR._replace(after=PURGED.id.serial))


async def test_r4_an_accept_above_ballot_0_keeps_its_ballot():
    host, ballot = member(previous()), Ballot(7, ME)
    assert ask(host, ASK_PAIR._replace(ballot=ballot)) == [Voted(5)]
    assert vote_of(host) == Vote(ballot, MINE)


async def test_r13_a_pair_vote_enters_the_vote_log():
    host = member(commit(previous()))
    start = await host.ask([Trace(b"", 0)], 0)
    ask(host, ASK_PAIR)
    logged = await host.ask([Trace(start.incarnation, start.offset)], 0)
    assert [*map(tuple, logged.keys)] == [NEXT]


def plain(key: str, serial: int) -> Accept:
    return Accept(Instance(key, 0), FAST, Proposal(ProposalId(ME, serial), b"v"))


UNPAIRED = plain("unpaired", 3)._replace(after=SERIAL)
MIXED_FRAME = plain("before", 2), ASK_PAIR, UNPAIRED, plain("lost", 4), plain("behind", 5)


async def test_r1_a_pair_vote_and_the_rest_of_its_frame_survive_a_power_cut(disk: SlowDisk):
    host = Host(identities()[0], disk)
    ask(host, previous(), sender=RIVAL)
    ask(host, plain("earlier", 6), number=1)
    await host.durable()
    assert ask(host, *MIXED_FRAME, number=3, chosen=[[1]])[1] == Voted(5, in_pair=True)
    ask(host, chosen=[[3, 1, 3]])  # all but the pair vote and "lost" are chosen
    await host.durable()
    disk.crash(power=True)
    host = Host(host.identity, disk)
    assert vote_of(host) == Vote(PAIR_BALLOT, MINE)
    assert vote_of(host, Instance("lost", 0)) == Vote(FAST, plain("lost", 4).proposal)
    assert [*map(host.known, ["earlier", "before", "unpaired", "behind"])] == [0] * 4


async def test_r1_the_reply_to_a_pair_vote_waits_for_the_disk():
    answer = member(previous()).answer(ME, requests_payload(1, [to_array(ASK_PAIR, ME)]))
    assert answer.replies == [(0, Voted(5, in_pair=True))]
    assert answer.needs_sync


async def test_r1_the_journal_has_what_a_request_for_a_pair_vote_has_meant():
    host = member(previous())
    await host.durable()
    ask(host, *MIXED_FRAME, number=2, chosen=[[1]])
    _, frames = decode_record(host._state.record.take(1))
    journaled = []
    for sender, payload in frames:
        _, number, requests, chosen = open_requests(payload)
        journaled.append((sender, number, [*map(tuple, requests)], chosen))
    rest = [to_array(each._replace(after=0), ME) for each in MIXED_FRAME]
    rest[1] = READ, *NEXT  # a commit notice refers to the others by their indexes
    assert journaled == [
        (PAIR_BALLOT.proposer, 2, [(ACCEPT, *NEXT, 1, ME, 1, b"mine", False)], []),
        (ME, 2, rest, [[1]]),
    ]
