"""A mirror follows the keys with a prefix."""

from __future__ import annotations

import logging
import math
from datetime import UTC, datetime

import pytest
import trio
from trio.testing import MockClock

from paxoskv import TooLarge, Unavailable, open_kv
from paxoskv.client.client import Client
from paxoskv.client.features import local_copy
from paxoskv.client.features.following import ClientPrefixWatch
from paxoskv.limits import MAX_COLUMN_KEYS
from paxoskv.member.acceptor import _feed
from tests.support.expiring import expiring
from tests.tiers import sample


async def test_it_is_complete_when_its_block_begins(autojump_clock: MockClock) -> None:
    wanted = {f"a/{number}": number for number in range(MAX_COLUMN_KEYS + 10)}
    async with expiring() as (members, kv):
        async with kv.mirror("a/") as empty:
            assert empty == {}
        members[2].stop()
        async with trio.open_nursery() as nursery:
            for key, val in {**wanted, "a/gone": 1, "b": 2}.items():
                nursery.start_soon(kv.put, key, val)
        await kv.delete("a/gone")
        async with kv.mirror("a/") as mirror:
            assert mirror == wanted
            assert mirror.age < 1
        assert empty == {}


async def test_it_drops_deleted_and_expired_keys(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await kv.put("deleted", 1)
        async with kv.mirror("") as mirror:
            before = mirror.items()
            await kv.put("expires", None, ttl=2)
            await kv.delete("deleted")
            await trio.sleep(0.1)
            assert mirror == {"expires": None}
            await trio.sleep(3)
            assert ("expires" in mirror, len(mirror), mirror.get("expires", 5)) == (False, 0, 5)
            assert [*before] == [("deleted", 1)]


async def test_a_reader_cannot_change_a_value(autojump_clock: MockClock) -> None:
    val = {"hosts": [2**70, b"x", datetime(2020, 1, 2, tzinfo=UTC)]}
    async with expiring() as (_, kv):
        await kv.put("foo", val)
        async with kv.mirror("") as mirror:
            mirror["foo"]["hosts"].clear()
            assert mirror["foo"] == val


async def test_a_wait_ends_with_a_change_but_not_with_a_renewal(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv), kv.keep("kept", 1), kv.mirror("") as mirror:
        seen = mirror.revision
        assert not await mirror.wait(30)
        await kv.put("foo", 1)
        assert await mirror.wait()
        assert mirror["foo"] == 1
        assert not await mirror.wait(0)
        assert await mirror.wait(0, after=seen)


@pytest.mark.parametrize("timeout", sample([1, math.inf], quick=[1]))
async def test_it_outlasts_an_outage_and_tells_its_age(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    async def read_slowly(self: ClientPrefixWatch, after: str) -> None:
        await trio.sleep(3)
        await read_page(self, after)

    read_page = ClientPrefixWatch._read_page
    monkeypatch.setattr(_feed, "MAX_FEED_KEYS", 0)  # so that it must scan again
    async with expiring(timeout=timeout) as (members, kv):
        await kv.put("old", 1)
        async with kv.mirror("") as mirror:
            for _ in range(20):
                await trio.sleep(0.3)
                assert mirror.age < 2
            for member in members:
                member.stop()
            await trio.sleep(20)
            assert mirror == {"old": 1}
            assert 20 <= mirror.age < 22
            monkeypatch.setattr(ClientPrefixWatch, "_read_page", read_slowly)
            for member in members:
                member.start()
            async with open_kv([members[0].address]) as other:
                await other.delete("old")
                await other.put("new", 2)
            with trio.fail_after(15):
                while mirror.age > 2:  # noqa: ASYNC110
                    await trio.sleep(0.01)
            assert mirror == {"new": 2}


@pytest.mark.heavy
@pytest.mark.parametrize("limit", ["MAX_PAGE_KEYS", "MAX_PAGE_BYTES"])
async def test_its_age_grows_while_it_works_off_a_backlog(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    for module in ("member.acceptor.watches", "client.features.following", "client.watches.waits"):
        monkeypatch.setattr(f"paxoskv.{module}.{limit}", 2, raising=False)
    async with (
        expiring() as (members, kv),
        open_kv([members[0].address]) as distant,
        distant.mirror("") as mirror,
    ):
        for member in members:
            member.set_distance(distant, 0.1)
        for number in range(30):
            await kv.put(f"burst/{number}", 1)
        await kv.put("last", 1)
        written = trio.current_time()
        while "last" not in mirror:
            assert mirror.age >= trio.current_time() - written
            await mirror.wait()
        assert trio.current_time() > written + 3
        await trio.sleep(3)
        assert mirror.age < 2


async def test_its_age_grows_while_a_new_key_is_looked_up(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_slowly(client: Client, key: str) -> object:
        await trio.sleep(4)
        return await find(client, key)

    find = Client.find
    monkeypatch.setattr(Client, "find", find_slowly)
    async with expiring() as (_, kv), kv.mirror("") as mirror:
        written = {}
        for key in ("first", "written during the first lookup"):
            await kv.put(key, 1)
            written[key] = trio.current_time()
            await trio.sleep(1)
        assert not mirror
        while missing := [at for key, at in written.items() if key not in mirror]:
            assert mirror.age >= trio.current_time() - min(missing)
            await trio.sleep(0.1)
        await trio.sleep(2)
        assert mirror.age < 2


async def test_its_age_stays_low_while_new_keys_keep_coming(autojump_clock: MockClock) -> None:
    async with (
        expiring() as (members, kv),
        open_kv([members[0].address]) as distant,
        distant.mirror("") as mirror,
    ):
        for member in members:
            member.set_distance(distant, 0.05)
        for number in range(80):
            await kv.put(f"new/{number}", 1)
            await trio.sleep(0.07)
            assert mirror.age < 2


async def test_without_a_quorum_the_entry_fails(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv):
        await kv.put("foo", 1)
        for member in members[1:]:
            member.stop()
        mirror = kv.mirror("")
        with pytest.raises(RuntimeError, match="inside its `async with` block"):
            mirror.get("foo")
        with pytest.raises(Unavailable, match="connection refused"):
            await mirror.__aenter__()


async def test_it_can_be_entered_again(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv):
        mirror = kv.mirror("")
        await kv.put("old", 1)
        for member in members[1:]:
            member.stop()
        with pytest.raises(Unavailable):
            await mirror.__aenter__()
        for member in members[1:]:
            member.start()
        async with mirror:
            async with mirror:
                assert mirror == {"old": 1}
            await kv.put("old", 2)
            assert await mirror.wait(1)
        await kv.delete("old")
        await kv.put("new", 1)
        for _ in range(2):
            async with mirror:
                assert mirror == {"new": 1}
        async with mirror:
            await trio.sleep(10)
            assert mirror.age < 2


@pytest.mark.heavy
@pytest.mark.parametrize("timeout", [1, math.inf])
async def test_it_logs_each_outage_once(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, timeout: float
) -> None:
    caplog.set_level(logging.INFO, "paxoskv.mirror")
    async with expiring(timeout=timeout) as (members, kv), kv.mirror("a/"):
        await trio.sleep(7)
        for _ in range(2):
            assert not caplog.messages
            members[1].stop()
            members[2].stop()
            await trio.sleep(7)
            (warning,) = caplog.messages
            assert warning.startswith("the mirror of 'a/' is not up to date")
            assert "connection refused" in warning
            await trio.sleep(7)
            members[1].start()
            members[2].start()
            await trio.sleep(7)
            assert caplog.messages == [warning, "the mirror of 'a/' is up to date again"]
            assert caplog.records[-1].module == "local_copy"
            caplog.clear()


async def test_after_its_block_it_costs_nothing(autojump_clock: MockClock) -> None:
    async with expiring() as (members, kv):
        async with kv.mirror("") as mirror:
            await trio.sleep(1)
        await trio.sleep(5)
        rounds = kv.rounds
        await trio.sleep(30)
        assert kv.rounds == rounds
        assert not any(member.host.watches.count for member in members)
        with pytest.raises(trio.ClosedResourceError, match="the mirror of '' is closed"):
            await mirror.wait()


async def test_an_invalid_value_hides_no_other(autojump_clock: MockClock) -> None:
    async with expiring() as (_, kv):
        await kv._client.decide("set", "bad", 0, b"\x1c")
        await kv.put("good", 1)
        async with kv.mirror("") as mirror:
            assert mirror == {"good": 1}


@pytest.mark.parametrize(("limit", "size"), [("MAX_MIRROR_KEYS", 2), ("MAX_MIRROR_BYTES", 4)])
async def test_it_refuses_to_outgrow_a_limit(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    monkeypatch.setattr(local_copy, limit, size)
    async with expiring() as (_, kv), kv.mirror("") as mirror:
        for key, val in [("a", 1), ("b", 1), ("b", 2), ("b", None), ("c", 1)]:
            await (kv.delete(key) if val is None else kv.put(key, val))
            assert await mirror.wait()
        await kv.put("d", 1)
        await trio.sleep(1)
        with pytest.raises(TooLarge, match="mirror a longer prefix"):
            mirror.get("a")
        with pytest.raises(TooLarge):
            await kv.mirror("").__aenter__()
        await kv.delete("d")
        async with mirror:
            assert mirror == {"a": 1, "c": 1}
