"""Many watches of one client: they hold up no call, and leave nothing behind when they end."""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from itertools import groupby
from random import Random

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, Entry, Unavailable, open_kv
from paxoskv.client.links.subscriptions import Subscription
from paxoskv.limits import MAX_UNANSWERED_FRAMES, MAX_WATCHES
from paxoskv.paxos.requests import SCAN
from paxoskv.wire.messages import FOLLOW, FORGET, WATCH
from tests.client.admin.lettered import at, lettered_cluster
from tests.support.network import ROUND_TRIP, Member
from tests.tiers import sample

WINDOW = 8
READS = 4
TIMEOUT = 3.0


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a few dozen watches be many."""
    monkeypatch.setattr("paxoskv.client.links.subscriptions.WINDOW", WINDOW)
    monkeypatch.setattr("paxoskv.client.watches.watching.MAX_READS", READS)


def held(members: Iterable[Member]) -> list[int]:
    """Return how many watches each acceptor holds."""
    return [member.host.watches.count for member in members]


def subscriptions() -> int:
    """Return how many subscriptions the clients of this process hold."""
    gc.collect()
    return sum(type(each) is Subscription for each in gc.get_objects())


def watch_of(kv: KV, kind: str, name: str) -> AsyncIterator[Entry]:
    """Return a watch of the key with this name, or of the keys that begin with it."""
    return kv.watch(name) if kind == "key" else kv.watch_prefix(name)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["key", "prefix"])
async def test_r12_watches_that_are_cancelled_together_are_all_forgotten(
    autojump_clock: MockClock, kind: str
) -> None:
    many = 2 * MAX_UNANSWERED_FRAMES
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        async with trio.open_nursery() as nursery:
            for number in range(many):
                nursery.start_soon(anext, watch_of(kv, kind, f"{number}/"))
            await trio.sleep(1)
            assert held(nodes.values()) == [many] * 3
            nursery.cancel_scope.cancel()
        await trio.sleep(1)
        assert held(nodes.values()) == [0] * 3
        assert [len(member.tried) for member in nodes.values()] == [1] * 3


@pytest.mark.parametrize("kind", ["key", "prefix"])
async def test_r12_an_acceptor_that_missed_the_news_forgets_the_watch(
    autojump_clock: MockClock, kind: str
) -> None:
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(anext, watch_of(kv, kind, "foo"))
            await trio.sleep(1)
            del nodes.net.at[nodes["c"].identity.address]  # for new connections
            async with open_kv(at("ab")) as other:
                await other.put("foo", 0)
        assert held(nodes.values()) == [0, 0, 1]
        await trio.sleep(1)
        assert held(nodes.values()) == [0] * 3


async def test_a_forget_that_meets_a_new_epoch_is_sent_again(autojump_clock: MockClock) -> None:
    async with lettered_cluster() as nodes, open_kv(at("abc")) as kv:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(anext, kv.watch("foo"))
            await trio.sleep(1)
            first = nodes["a"].host.membership.epoch
            nodes["a"].host.enter(first._replace(number=2))  # the client has not heard of it yet
            nursery.cancel_scope.cancel()
        await trio.sleep(1)
        assert held(nodes.values()) == [0] * 3
        assert sum(request[0] == FORGET for request in nodes["a"].requests) == 2


@pytest.mark.heavy
@pytest.mark.parametrize("seed", sample(range(4), [1]))
async def test_r12_however_watches_end_nothing_is_left_of_them(
    autojump_clock: MockClock, seed: int
) -> None:
    """They end by news, cancellation or an error, while connections and members come and go."""
    rng = Random(seed)
    letters = "abc"
    before = subscriptions()
    async with lettered_cluster(letters) as nodes, open_kv(at(letters), timeout=TIMEOUT) as kv:

        async def watch() -> None:
            entries = watch_of(kv, rng.choice(["key", "prefix"]), f"{rng.randrange(20)}/")
            for _ in range(rng.randint(1, 3)):
                with trio.move_on_after(rng.choice([0.002, 0.05, 1, 10])), suppress(Unavailable):
                    await anext(entries)

        async def write() -> None:
            with suppress(Unavailable):
                await kv.put(f"{rng.randrange(20)}/", 0)

        async with trio.open_nursery() as nursery:
            for step in range(12):
                for task in [watch] * rng.choice([1, 3 * WINDOW]) + [write] * 3:
                    nursery.start_soon(task)
                await trio.sleep(rng.choice([ROUND_TRIP, 0.01, 0.3]))
                member = nodes[rng.choice(letters)]
                # Later connections last, for their end would clean up by itself.
                match rng.choice(["delay", "full", "members", *(["cut", "outage"] * (step < 5))]):
                    case "delay":
                        member.delay = rng.choice([ROUND_TRIP, 0.03, 0.3])
                    case "full":
                        member.host.watches.count += MAX_WATCHES
                        await trio.sleep(0.05)
                        member.host.watches.count -= MAX_WATCHES
                    case "members":
                        old, letters = letters, letters[:2] + chr(ord(letters[2]) + 1)
                        await nodes.change(old, letters)
                    case "cut":
                        member.cut()
                    case "outage":
                        nodes.stop(letters[:2])
                        await trio.sleep(1.5 * TIMEOUT)
                        for letter in letters:
                            nodes[letter].start()
        await trio.sleep(20)
        assert not any(held(nodes.values()))
        assert subscriptions() <= before


async def test_r12_watches_that_begin_together_take_turns_and_hold_up_no_call(
    autojump_clock: MockClock,
) -> None:
    """All together take far longer than a call may."""
    many, far = 100, 0.2
    begun: list[Entry] = []

    async def watch(number: int) -> None:
        entries = kv.watch_prefix(f"{number}/")
        begun.append(await anext(entries))
        await anext(entries)

    async with lettered_cluster("a") as nodes, open_kv(at("a"), timeout=5 * far) as kv:
        for number in range(many):
            await kv.set(f"{number}/", 0, 0)
        member = nodes["a"]
        member.delay = far
        async with trio.open_nursery() as nursery:
            for number in range(many):
                nursery.start_soon(watch, number)
            with trio.fail_after(100 * far):
                while held([member]) != [many]:
                    await kv.get("foo")
            nursery.cancel_scope.cancel()
        assert len(begun) == many
        await trio.sleep(100 * far)
    kinds = [[request[0] for request in frame.requests] for frame in member.frames]
    assert max(each.count(SCAN) for each in kinds) <= READS
    runs = groupby(kinds, lambda each: each in ([WATCH], [FOLLOW], [FORGET]))
    # A window ends with a probe, and the next one may follow before that is answered.
    assert max(len([*run]) for paced, run in runs if paced) <= 2 * WINDOW


@pytest.mark.parametrize("kind", ["key", "prefix"])
async def test_without_a_quorum_watches_that_wait_for_their_turn_raise_in_time(
    autojump_clock: MockClock, kind: str
) -> None:
    async def watch(number: int) -> None:
        with pytest.raises(Unavailable):
            await anext(watch_of(kv, kind, f"{number}/"))

    async with lettered_cluster() as nodes:
        nodes.stop("ab")
        async with open_kv(at("abc"), timeout=TIMEOUT) as kv:
            with trio.fail_after(2.1 * TIMEOUT):
                async with trio.open_nursery() as nursery:
                    for number in range(10 * READS):
                        nursery.start_soon(watch, number)
