"""Rule R10: how a client finds out which cluster it talks to, and where its members are."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

import cbor2
import pytest
import trio
from trio.testing import MockClock

import paxoskv
from paxoskv import Entry, open_kv, open_local_cluster
from paxoskv._base.identity import Address, Identity, Member, new_cluster
from paxoskv.client.links._connector import MAX_LINK_ADDRESSES
from paxoskv.limits import RECONNECT_MAX
from paxoskv.status import cluster_status
from paxoskv.wire.frames import frame
from paxoskv.wire.greeting import PROTOCOL, encode_greeting
from paxoskv.wire.messages import STATUS
from tests.support import network
from tests.support.network import Network, in_memory
from tests.support.waiting import eventually


def somewhere(count: int, name: str = "here") -> list[Address]:
    return [Address(f"{name}{number}", 1) for number in range(count)]


def run(net: Network, identities: Sequence[Identity]) -> list[network.Member]:
    return [net.run(identity) for identity in identities]


def texts(addresses: Sequence[Address]) -> list[str]:
    return [str(address) for address in addresses]


def moved(identity: Identity, index: int, address: Address) -> Identity:
    """Return an identity by which another member has this address."""
    members = [*identity.members]
    members[index] = Member(members[index].id, address)
    return identity._replace(members=tuple(members))


# --- which cluster is meant --------------------------------------------------------------------


async def test_r10_addresses_of_two_clusters_are_an_error_and_nothing_is_written(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        one, two = somewhere(3, "one"), somewhere(3, "two")
        members = run(net, [*new_cluster(one), *new_cluster(two)])
        for count in (1, 2, 3):
            given = texts([*one[:count], *two[:count]])
            for addresses in (given, given[::-1]):
                async with open_kv(addresses, timeout=math.inf) as kv:
                    with pytest.raises(paxoskv.WrongCluster, match="different clusters") as caught:
                        await kv.put("foo", 1)
                    assert all(address in str(caught.value) for address in addresses)
                with pytest.raises(paxoskv.WrongCluster, match="different clusters"):
                    await cluster_status(addresses, 5)
        assert not any(
            request for member in members for request in member.requests if request[0] != STATUS
        )


async def test_r10_most_of_the_addresses_say_which_cluster_is_meant(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        ours, (other,) = somewhere(3, "ours"), somewhere(1, "other")
        members = run(net, new_cluster(ours))
        (stranger,) = run(net, new_cluster([other]))
        for given in ([other, *ours], [*ours[:2], other], [other, *ours[1:]]):
            async with open_kv(texts(given)) as kv:
                await kv.put("foo", 1)
        # Acceptor 1 is away, but acceptor 0 names its address as that of a member.
        members[1].stop()
        async with open_kv(texts([*ours[:2], other])) as kv:
            await kv.put("foo", "one is away")
        assert not stranger.requests


async def test_r10_a_quorum_of_greetings_decides_not_the_first_greeting(
    autojump_clock: MockClock,
) -> None:
    """After a cluster was made anew at the same addresses, one old acceptor still runs."""
    async with in_memory() as net:
        here = somewhere(3)
        old, new = new_cluster(here), new_cluster(here)
        run(net, [old[0], *new[1:]])
        for given in ([0, 1, 2], [2, 1, 0], [1, 2]):
            async with open_kv([str(here[index]) for index in given]) as kv:
                assert await kv.put("foo", given) == await kv.get("foo")


def anybody(net: Network, who: str) -> tuple[list[str], dict[str, str]]:
    """Run an acceptor for each letter, at an address of its own.

    Args:
        net: where they run.
        who: the letters. ``a``, ``b`` or ``c``: an acceptor of that cluster, which has a member at
            each of the addresses. ``2``: an acceptor that speaks version 2 of the protocol.
            ``x``: none.

    Returns:
        The addresses, and the ids of the clusters by letter.
    """
    here = somewhere(len(who))
    clusters = {letter: new_cluster(here) for letter in "abc"}

    async def greet(stream: trio.abc.Stream) -> None:
        await stream.send_all(frame(cbor2.dumps([PROTOCOL, [2, 2], b"", b"", []])))
        await trio.sleep_forever()

    for index, letter in enumerate(who):
        if letter != "x":
            member = net.run(clusters["a" if letter == "2" else letter][index])
            if letter == "2":
                member.serve = greet
    return texts(here), {letter: each[0].cluster.hex() for letter, each in clusters.items()}


@pytest.mark.parametrize(
    ("who", "error"),
    [
        ("a22", paxoskv.ProtocolError),
        ("ab2", paxoskv.WrongCluster),
        ("abc", paxoskv.WrongCluster),
        ("aabb", paxoskv.WrongCluster),
        ("222", paxoskv.ProtocolError),
        ("aab", None),
        ("aa2", None),
    ],
)
async def test_r10_a_call_fails_at_once_if_no_cluster_can_have_a_quorum(
    who: str, error: type[Exception] | None, autojump_clock: MockClock
) -> None:
    async with in_memory() as net:
        addresses, _ = anybody(net, who)
        for given in (addresses, addresses[::-1], addresses[:1]):
            async with open_kv(given, timeout=math.inf) as kv:
                with trio.fail_after(3):
                    if error is None:
                        await kv.put("foo", 1)
                        continue
                    for _ in range(2):
                        with pytest.raises(error):
                            await kv.put("foo", 1)
            with suppress(paxoskv.WrongCluster):
                assert not (await cluster_status(given, 3)).available


@pytest.mark.parametrize("who", ["abx", "aabbx", "abb2x"])
async def test_r10_a_call_waits_as_long_as_a_cluster_may_have_a_quorum(
    who: str, autojump_clock: MockClock
) -> None:
    """Then the error names who belongs to another cluster, and does not call them silent."""
    async with in_memory() as net:
        addresses, ids = anybody(net, who)
        async with open_kv(addresses, timeout=1) as kv:
            with pytest.raises(paxoskv.Unavailable) as caught:
                await kv.put("foo", 1)
        text = str(caught.value)
        assert f"{max(who.count(each) for each in 'ab')} of {len(who)} acceptors answered" in text
        assert f"{addresses[-1]}: connection refused" in text
        assert "silent" not in text
        assert sum(f"it belongs to cluster {each}" in text for each in ids.values()) == 1
        status = await cluster_status(addresses, 3)
        assert not status.available
        strangers = sum("belongs to" in each.problem for each in status.acceptors)
        assert strangers == min(who.count(each) for each in "ab")


async def test_r10_an_acceptor_of_an_unknown_cluster_is_waited_for_and_named(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        ours, (late,) = somewhere(3), somewhere(1, "late")
        run(net, new_cluster(ours))
        (silent,) = run(net, new_cluster([late]))
        silent.freeze()
        async with open_kv(texts([ours[0], late]), timeout=1) as kv:
            with pytest.raises(paxoskv.Unavailable) as caught:
                await kv.put("foo", 1)
            assert f"the cluster of these addresses is still unknown: {late}: " in str(caught.value)
            assert str(ours[0]) not in str(caught.value)
        async with open_kv(texts([*ours[:2], late]), timeout=1) as kv:
            assert await kv.put("foo", 1), "two known members of three must be enough"

        async def answer_later() -> None:
            await trio.sleep(0.5)
            silent.thaw()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_later)
            with pytest.raises(paxoskv.WrongCluster, match="different clusters"):
                await cluster_status(texts([ours[0], late]), 20)


async def test_another_protocol_is_an_error_where_no_quorum_is_left(
    autojump_clock: MockClock,
) -> None:
    async def talk(stream: trio.abc.Stream) -> None:
        await stream.send_all(b"SSH-2.0-OpenSSH_9.2\r\n")
        await trio.sleep_forever()

    async with in_memory() as net:
        (member,) = run(net, new_cluster(somewhere(1)))
        member.serve = talk
        async with open_kv([member.address], timeout=math.inf) as kv:
            with trio.fail_after(10), pytest.raises(paxoskv.ProtocolError, match="does not greet"):
                await kv.get("foo", 0)


async def test_r10_all_acceptors_of_a_cluster_name_the_same_members(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        (one, *_), (_, other, _) = new_cluster(here), new_cluster(here)
        run(net, [one, other._replace(cluster=one.cluster)])
        async with open_kv(texts(here), timeout=1) as kv:
            with pytest.raises((paxoskv.WrongCluster, paxoskv.Unavailable), match="other members"):
                await kv.put("foo", 1)


async def test_r12_greetings_of_ever_new_clusters_take_bounded_memory(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        (here,) = somewhere(1)
        (member,) = run(net, new_cluster([here]))

        async def greet_anew(stream: trio.abc.Stream) -> None:
            (identity, *_) = new_cluster([here, *somewhere(14, "nobody")])
            await stream.send_all(encode_greeting(identity))

        member.serve = greet_anew
        async with open_kv(texts([here, *somewhere(2, "nobody")]), timeout=60) as kv:
            with pytest.raises(paxoskv.Unavailable):
                await kv.get("foo")
            assert len(member.tried) > 50
            assert trio.lowlevel.current_statistics().tasks_living < 100


# --- where its members are ----------------------------------------------------------------------


async def test_r10_one_address_is_enough_and_spellings_do_not_count_twice(nobody: str) -> None:
    async with open_local_cluster() as cluster:
        also = cluster.addresses[0].replace("127.0.0.1", "localhost")
        async with open_kv([nobody, also]) as kv:
            await kv.set("foo", 0, 5)
        async with open_kv([cluster.addresses[0], also, cluster.addresses[0]], timeout=1) as kv:
            await kv.set("foo", 1, 5)
            cluster.stop(1)
            cluster.stop(2)
            with pytest.raises(paxoskv.Unavailable, match="1 of 3"):
                await kv.set("foo", 2, 5)


async def test_r10_an_acceptor_at_the_address_of_another_is_one_vote_still(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        members = run(net, new_cluster(here))
        async with open_kv(texts(here), timeout=2) as kv:
            await kv.set("foo", 0, 5)
            members[1].stop()
            members[2].stop()
            net.at[here[1]] = members[0]
            with pytest.raises(paxoskv.Unavailable, match="answers there"):
                await kv.set("foo", 1, 5)


@pytest.mark.parametrize("failure", ["stop", "freeze", "departure"])
async def test_a_member_that_is_back_in_a_strangers_place_is_found_at_once(
    failure: str, autojump_clock: MockClock
) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        members = run(net, new_cluster(here))
        async with open_kv(texts(here), timeout=3 * RECONNECT_MAX) as kv:
            await kv.put("foo", 1)
            members[0].stop()
            (stranger,) = run(net, new_cluster(here)[:1])
            await trio.sleep(100)
            attempts = len(stranger.tried)
            await eventually(lambda: len(stranger.tried) > attempts, 0.1)
            await trio.sleep(0.1)
            members[0].start()
            net.at[here[0]] = members[0]
            if failure == "departure":  # an old copy must hear of the epoch before it serves (R10)
                members[0].tried.clear()
                stranger.stop()
                await trio.sleep(RECONNECT_MAX)
                assert members[0].tried
            else:
                getattr(members[1], failure)()
            await kv.put("foo", 2)


async def test_r10_strangers_at_the_addresses_of_members_are_no_answer_and_then_an_error(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        members, strangers = run(net, new_cluster(here)), new_cluster(here)
        async with open_kv(texts(here), timeout=math.inf) as kv:
            await kv.set("foo", 0, 5)
            members[0].stop()
            run(net, strangers[:1])
            await kv.set("foo", 1, 5)
            members[1].stop()
            run(net, strangers[:2])
            with trio.fail_after(10), pytest.raises(paxoskv.WrongCluster, match="belongs to"):
                await kv.set("foo", 2, 5)
            # The members come back, and the same client goes on.
            for index in (0, 1):
                members[index].start()
                net.at[here[index]] = members[index]
            await trio.sleep(2 * RECONNECT_MAX)
            await kv.set("foo", 2, 5)


async def test_a_given_address_leads_to_a_member_that_advertises_another(
    autojump_clock: MockClock,
) -> None:
    """As behind a NAT: the cluster advertises addresses where nobody listens."""
    async with in_memory() as net:
        given = somewhere(3, "outside")
        for identity, address in zip(new_cluster(somewhere(3, "inside")), given, strict=True):
            net.run(identity, at=address)
        async with open_kv(texts(given)) as kv:
            await kv.get("foo")
            await trio.sleep(1)
            assert await kv.set("foo", 0, 5) == Entry("foo", 0, 5)
            assert kv.attempts == 1, "all must have been found"


def behind_mapped_ports(net: Network, late: float) -> tuple[list[str], list[network.Member]]:
    """Run members whose own addresses are silent. Each greets ``late`` after the one before."""
    own, given = somewhere(3, "inside"), somewhere(3, "outside")
    members = [net.run(each, at=at) for each, at in zip(new_cluster(own), given, strict=True)]
    for number, (member, wall) in enumerate(zip(members, run(net, new_cluster(own)), strict=True)):
        member.delay += number * late
        wall.freeze()
    return texts(given), members


async def test_of_two_connections_that_greet_together_one_is_kept(
    autojump_clock: MockClock,
) -> None:
    for _ in range(20):  # the order in which trio runs the two links is random
        async with in_memory() as net:
            members, aliases = run(net, new_cluster(somewhere(3))), somewhere(3, "alias")
            net.at |= dict(zip(aliases, members, strict=True))
            members[2].freeze()
            async with open_kv([*map(str, aliases)]) as kv:
                await kv.put("foo", 5)
                await trio.sleep(0.1)
                members[2].thaw()
                await trio.sleep(1)
                assert len(members[2].tried) == 2


async def test_a_connection_to_a_mapped_port_is_kept(autojump_clock: MockClock) -> None:
    async with in_memory() as net:
        given, members = behind_mapped_ports(net, late=0.01)
        async with open_kv(given, timeout=0.2) as kv:
            await kv.put("foo", 0)
            await trio.sleep(10)
            await kv.put("foo", 1)
            assert [len(member.tried) for member in members] == [1, 1, 1]
            assert all(member.requests for member in members)
            for member in members:
                member.cut()
            await kv.put("foo", "the mapped ports are tried first")


async def test_r10_members_that_have_moved_are_waited_for_though_strangers_took_their_place(
    autojump_clock: MockClock,
) -> None:
    """The client waits before it knows the cluster, and again when the moved members are away."""
    async with in_memory() as net:
        old, new = somewhere(3, "old"), somewhere(2, "new")
        identities = new_cluster(old)
        run(net, [identities[0], *new_cluster(old)[1:]])
        moving = [net.run(identities[1 + index], at=new[index]) for index in range(2)]
        for member in moving:
            member.stop()
        async with open_kv(texts([old[0], *new]), timeout=10) as kv, trio.open_nursery() as nursery:
            for ver in range(2):

                @nursery.start_soon
                async def come_later() -> None:
                    await trio.sleep(0.3)
                    for member in moving:
                        member.start()

                assert await kv.put("foo", ver) == Entry("foo", ver, ver)
                for member in moving:
                    member.stop()
                await trio.sleep(0.1)


async def test_r10_an_open_client_finds_members_that_have_moved(autojump_clock: MockClock) -> None:
    """They move one after the other, and each time, all restart with the new address."""
    async with in_memory() as net:
        here = somewhere(3)
        identities = new_cluster(here)
        members = run(net, identities)
        async with open_kv(texts(here), timeout=10) as kv:
            await kv.put("foo", 0)
            for number in range(3 * MAX_LINK_ADDRESSES):
                address = Address(f"there{number}", 1)
                identities = [moved(identity, number % 3, address) for identity in identities]
                for member in members:
                    member.stop()
                net.at.clear()
                members = [
                    net.run(identity, storage=member.storage)
                    for identity, member in zip(identities, members, strict=True)
                ]
                assert await kv.put("foo", number) == Entry("foo", number + 1, number)
                await trio.sleep(2 * RECONNECT_MAX)


async def test_r10_members_that_swapped_their_addresses_are_found(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        first, second, third = new_cluster(here)
        net.run(first, at=here[1])
        net.run(second, at=here[0])
        last = net.run(third)
        for given in ([0, 1, 2], [2], [0, 2], [1]):
            async with open_kv([str(here[index]) for index in given]) as kv:
                await kv.put("foo", given)
        async with open_kv(texts(here[::-1])) as kv:
            await kv.put("foo", 1)
            last.stop()
            await kv.put("foo", "two of three are enough")


# --- the status of a cluster ---------------------------------------------------------------------


async def test_a_quorum_of_answers_is_never_given_as_a_reason(autojump_clock: MockClock) -> None:
    async with network.network() as members, open_kv([members[0].address]) as kv:
        await kv.put("a", 1)
        cluster = kv._client.cluster
        for member, text in zip(members, ["too slow", "too slow", "1 of 3 acceptors"], strict=True):
            assert text in cluster.explain(cluster.links)
            member.stop()
            await trio.sleep(1)


async def test_the_status_of_a_cluster() -> None:
    async with open_local_cluster() as cluster:
        async with open_kv(cluster.addresses) as kv:
            for number in range(5):
                await kv.put(f"key {number}", number)
        status = await cluster_status(cluster.addresses[:1], 5)
        assert status.available
        assert [each.address for each in status.acceptors] == cluster.addresses
        for each in status.acceptors:
            assert (each.problem, each.keys, each.release) == ("", 5, paxoskv.__version__)
            assert 0 < each.round_trip < 5
        cluster.stop(1)
        status = await cluster_status(cluster.addresses, 5)
        assert status.available
        assert status.acceptors[1].problem == "connection refused"
        cluster.stop(2)
        status = await cluster_status(cluster.addresses, 5)
        assert not status.available
        assert [each.problem for each in status.acceptors] == ["", *["connection refused"] * 2]
        cluster.stop(0)
        status = await cluster_status(cluster.addresses, 5)
        assert len(status.acceptors) == 3
        assert not status.available


async def test_the_status_does_not_wait_long_for_who_is_silent(autojump_clock: MockClock) -> None:
    async with in_memory() as net:
        here = somewhere(3)
        members = run(net, new_cluster(here))
        members[1].freeze()
        with trio.fail_after(0.9):
            status = await cluster_status(texts(here), 0.8)
        assert status.available
        assert [bool(each.problem) for each in status.acceptors] == [False, True, False]
        status = await cluster_status(texts(here[1:2]), 0.2)
        assert not status.available
        assert [bool(each.problem) for each in status.acceptors] == [True]


@pytest.mark.parametrize("own", ["silent", "refusing"])
async def test_the_status_waits_for_mapped_ports(own: str, autojump_clock: MockClock) -> None:
    async with in_memory() as net:
        given, _ = behind_mapped_ports(net, late=0.3)
        if own == "refusing":
            for address in somewhere(3, "inside"):
                del net.at[address]
        with trio.fail_after(1.5):
            status = await cluster_status(given, 20)
        assert [(each.address, each.problem) for each in status.acceptors] == [
            (address, "") for address in given
        ]


async def test_the_status_waits_for_a_silent_member_but_not_for_one_that_refuses(
    autojump_clock: MockClock,
) -> None:
    async with in_memory() as net, trio.open_nursery() as nursery:
        here = somewhere(3)
        members = run(net, new_cluster(here))
        members[1].freeze()
        members[2].stop()

        @nursery.start_soon
        async def thaw() -> None:
            await trio.sleep(7)
            members[1].thaw()

        with trio.fail_after(7 + 2 * RECONNECT_MAX):
            status = await cluster_status(texts(here), 20)
        assert [each.problem for each in status.acceptors] == ["", "", "connection refused"]
