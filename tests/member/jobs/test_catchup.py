"""Catch-up by scans, and when it begins, without a cluster. `test_changelog` tests the logs."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock

from paxoskv import ProtocolError, StoreError, Unavailable
from paxoskv._base.identity import Address, new_cluster
from paxoskv.limits import MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs import _learner, catchup
from paxoskv.member.jobs._learner import CATCH_UP_BYTES, CATCH_UP_SPEED
from paxoskv.member.jobs.background import Background
from paxoskv.member.jobs.catchup import (
    ABSENCE_THRESHOLD,
    CATCH_UP_INTERVAL,
    MIN_CATCH_UP_INTERVAL,
    CatchUp,
    catch_up,
)
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import Commit, Instance, Proposal, ProposalId
from paxoskv.paxos.operation import Known, Latest, to_known
from tests.member.acceptor.serving import IDENTITY

ClientPage = tuple[dict[str, Known], str | None]


def flat(page: dict[str, Latest]) -> dict[str, Known]:
    """Return keys with their latest versions as ``Client.page`` returns them."""
    return {key: to_known(*latest) for key, latest in page.items()}


async def test_r8_who_was_away_learns_the_versions_between_as_well() -> None:
    """An acceptor learns the latest version of a key, and those before it that it missed."""
    versions = [Latest(ver, Proposal(ProposalId(b"m" * 16, ver + 1), b"x")) for ver in range(5)]

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({"foo": versions[4]}), None

        async def find(self, key: str, below: int) -> Latest:
            assert key == "foo"
            return versions[below - 1]

    host = Host(IDENTITY, Memory())
    host.acceptor.handle(Commit(Instance("foo", 0), versions[0].proposal.id, versions[0].proposal))
    await CatchUp(host, Others()).learn_all()  # type: ignore[arg-type]
    assert [*host.acceptor.keys.get("foo").chosen] == [0, 1, 2, 3, 4]


async def test_r12_keys_that_it_looks_up_are_forgotten_though_no_client_comes(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxoskv.member.storage.keys.MAX_HOT_BYTES", 10_000)
    host = Host(IDENTITY, Memory())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run_maintenance)
        for number in range(200):
            host.known(f"key {number}")
            await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    assert len(host.acceptor.keys.hot) < 50


def chosen(ver: int, value: bytes = b"x") -> Latest:
    return Latest(ver, Proposal(ProposalId(b"m" * 16, ver + 1), value))


async def test_r12_the_versions_of_one_key_are_read_no_faster_and_no_more_than_the_limits_say(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = bytes(MIB)
    handed_over: list[int] = []
    asked = 0

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({"foo": chosen(99, large)}), None

        async def find(self, key: str, below: int) -> Latest:
            nonlocal asked
            asked += 1
            return chosen(below - 1, large)

    host = Host(IDENTITY, Memory())
    learn = host.learn

    async def noted(commits: Sequence[Commit]) -> None:
        handed_over.append(len(commits))
        await learn(commits)

    monkeypatch.setattr(host, "learn", noted)
    began = trio.current_time()
    await CatchUp(host, Others()).learn_all()  # type: ignore[arg-type]
    assert asked == CATCH_UP_BYTES // MIB - 1
    assert handed_over == [1] * (asked + 1), "each large value must be learned by itself"
    assert trio.current_time() - began >= (asked + 1) * MIB / CATCH_UP_SPEED
    assert host.known("foo") == 99


async def test_what_was_learned_in_part_is_learned_in_full_the_next_time() -> None:
    """The latest version comes last: an acceptor that knows it looks for no older ones."""
    fails = True

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({"foo": chosen(4)}), None

        async def find(self, key: str, below: int) -> Latest:
            if below == 2 and fails:
                raise Unavailable("nobody is there")
            return chosen(below - 1)

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    with pytest.raises(Unavailable):
        await learner.learn_all()
    fails = False
    await learner.learn_all()
    assert [*host.acceptor.keys.get("foo").chosen] == [0, 1, 2, 3, 4]


async def test_the_latest_is_learned_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, if the disk failed in between, the acceptor would never learn the older ones."""
    monkeypatch.setattr(_learner, "CATCH_UP_BATCH", 2)

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({"foo": chosen(4)}), None

        async def find(self, key: str, below: int) -> Latest | None:
            return chosen(below - 1) if below else None

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    learn = host.learn
    disk = iter((learn, None))

    async def fails_once(commits: Sequence[Commit]) -> None:
        works = next(disk, learn)
        if works is None:
            raise StoreError("no room")
        await works(commits)

    monkeypatch.setattr(host, "learn", fails_once)
    with pytest.raises(StoreError):
        await learner.learn_all()
    await learner.learn_all()
    assert [*host.acceptor.keys.get("foo").chosen] == [0, 1, 2, 3, 4]


async def test_where_a_page_cannot_be_read_it_goes_on_from_there(
    autojump_clock: MockClock,
) -> None:
    """The learner goes through all keys page by page, and repeats the page that failed."""
    asked: list[str] = []

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            asked.append(after)
            if asked == ["", "a"]:
                raise Unavailable("nobody is there")
            return flat({(after or "0") + "a": chosen(0)}), {"": "a", "a": "b", "b": None}[after]

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    with pytest.raises(Unavailable):
        await learner.learn_all()
    await learner.learn_all()
    assert asked == ["", "a", "a", "b"]
    await learner.learn_all()
    assert asked == ["", "a", "a", "b"], "all keys must not be due again yet"
    await trio.sleep(CATCH_UP_INTERVAL)
    await learner.learn_all()
    assert asked[4:] == ["", "a", "b"]


async def test_a_missed_key_is_looked_up_between_two_pages_of_all_keys(
    autojump_clock: MockClock,
) -> None:
    pages = 0

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            nonlocal pages
            pages += 1
            host.acceptor.handle(Commit(Instance("missed", 0), ProposalId(b"m" * 16, 1), None))
            return {}, str(pages) if pages < 3 else None

        async def find(self, key: str) -> Latest:
            looked_up_at.append(pages)
            return chosen(0)

    looked_up_at: list[int] = []
    host = Host(IDENTITY, Memory())
    await CatchUp(host, Others()).learn_all()  # type: ignore[arg-type]
    assert looked_up_at == [1]


async def test_who_was_stopped_or_cut_off_goes_through_all_keys(autojump_clock: MockClock) -> None:
    """An acceptor notices that it was stopped or cut off, even if it has lost no connection."""
    takes: list[float] = []

    class Others:
        async def read(self, key: str, ver: int) -> None:
            await trio.sleep(takes.pop() if takes else 0.001)

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    learner.due = later = trio.current_time() + CATCH_UP_INTERVAL
    async with trio.open_nursery() as nursery:
        nursery.start_soon(learner.detect_absence)
        await trio.sleep(20.5)
        assert learner.due == later
        autojump_clock.jump(ABSENCE_THRESHOLD + 0.01)  # stopped
        await trio.sleep(1.1)
        assert learner.due <= trio.current_time()
        learner.due = later
        takes.append(
            ABSENCE_THRESHOLD + 0.01
        )  # cut off, but not for so long that a connection is lost
        await trio.sleep(ABSENCE_THRESHOLD + 3)
        assert learner.due <= trio.current_time()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("slow", [True, False])
async def test_r12_the_keys_are_not_gone_through_without_end(
    slow: bool, autojump_clock: MockClock
) -> None:
    """An acceptor does this once every ``MIN_CATCH_UP_INTERVAL`` at most.

    All others are slow, or clients send it commits without end for what it has not voted for.
    """
    passes = 0

    class Others:
        async def read(self, key: str, ver: int) -> None:
            await trio.sleep(ABSENCE_THRESHOLD + 1 if slow else 0.001)

        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            nonlocal passes
            passes += 1
            return {}, None

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    with trio.move_on_after(20 * MIN_CATCH_UP_INTERVAL):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(learner.detect_absence)
            while True:
                host.acceptor.missed_unknown = not slow
                await learner.learn_all()
                await trio.sleep(0.1)
    assert 10 < passes <= 21


async def test_r12_missed_keys_are_read_no_faster_than_the_limit_says(
    autojump_clock: MockClock,
) -> None:
    class Others:
        async def find(self, key: str) -> Latest:
            return chosen(0, bytes(MIB))

    host = Host(IDENTITY, Memory())
    for number in range(16):
        host.acceptor.handle(Commit(Instance(f"{number}", 0), ProposalId(b"m" * 16, 1), None))
    began = trio.current_time()
    await CatchUp(host, Others()).learn_missed()  # type: ignore[arg-type]
    assert trio.current_time() - began >= 16 * MIB / CATCH_UP_SPEED


async def test_a_missed_key_that_cannot_be_looked_up_does_not_hold_up_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(catchup, "CATCH_UP_CHECK_INTERVAL", 0.01)
    passed = trio.Event()

    async def missed(_: CatchUp) -> None:
        raise ProtocolError("two proposals where there can be only one")

    async def learn_all(_: CatchUp) -> None:
        passed.set()

    monkeypatch.setattr(CatchUp, "learn_missed", missed)
    monkeypatch.setattr(CatchUp, "learn_all", learn_all)
    addresses = [Address("127.0.0.1", port) for port in (1, 2, 3)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Background(Host(new_cluster(addresses)[0], Memory()), [catch_up]).run)
        with trio.fail_after(5):
            await passed.wait()
        nursery.cancel_scope.cancel()


async def test_an_acceptor_notices_that_it_is_cut_off(
    autojump_clock: MockClock,
) -> None:
    class Nobody:
        async def read(self, key: str, ver: int) -> None:
            raise Unavailable("nobody is there")

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Nobody())  # type: ignore[arg-type]
    learner.due = trio.current_time() + CATCH_UP_INTERVAL
    async with trio.open_nursery() as nursery:
        nursery.start_soon(learner.detect_absence)
        await trio.sleep(1.5)
        assert learner.due <= trio.current_time()
        nursery.cancel_scope.cancel()


async def test_a_key_that_is_missed_again_while_it_is_looked_up_is_looked_up_again() -> None:
    host = Host(IDENTITY, Memory())
    versions = [Latest(ver, Proposal(ProposalId(b"m" * 16, ver + 1), b"x")) for ver in range(2)]
    found = iter(versions)

    class Others:
        async def find(self, key: str) -> Latest:
            latest = next(found)
            if latest.ver == 0:  # meanwhile the next version is chosen
                host.acceptor.handle(Commit(Instance(key, 1), versions[1].proposal.id, None))
            return latest

    host.acceptor.handle(Commit(Instance("foo", 0), versions[0].proposal.id, None))
    learner = CatchUp(host, Others())  # type: ignore[arg-type]
    await learner.learn_missed()
    assert host.known("foo") == 0
    await learner.learn_missed()
    assert host.known("foo") == 1
    assert not host.acceptor.missed


async def test_a_key_that_cannot_be_looked_up_stays_missed() -> None:
    host = Host(IDENTITY, Memory())

    class Others:
        async def find(self, key: str) -> Latest:
            raise Unavailable("nobody is there")

    host.acceptor.handle(Commit(Instance("foo", 0), ProposalId(b"m" * 16, 1), None))
    with pytest.raises(Unavailable):
        await CatchUp(host, Others()).learn_missed()  # type: ignore[arg-type]
    assert list(host.acceptor.missed) == ["foo"]


@pytest.mark.parametrize(
    ("keys", "size", "least", "most"),
    [(2, MIB, 3.0, 3.1), (256, 0, 0.37, 0.4)],
    ids=["large values", "many small keys"],
)
async def test_r12_all_keys_are_gone_through_no_faster_than_the_limit_says(
    keys: int, size: int, least: float, most: float, autojump_clock: MockClock
) -> None:
    pages = [
        {
            f"key {number}": Latest(0, Proposal(ProposalId(b"m" * 16, number + 1), bytes(size)))
            for number in range(page * keys, (page + 1) * keys)
        }
        for page in range(12)
    ]

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            await trio.sleep(0.01)  # this is a part of the pause, and does not come on top of it
            return flat(pages.pop()), "more" if pages else None

    host = Host(IDENTITY, Memory())
    began = trio.current_time()
    await CatchUp(host, Others()).learn_all()  # type: ignore[arg-type]
    assert least <= trio.current_time() - began < most
    assert host.known("key 11") == 0


async def test_one_bad_key_stops_no_other(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two proposals for one version would be a fault of some client or acceptor."""

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({key: chosen(1) for key in ("bar", "foo", "qux")}), None

        async def find(self, key: str, below: int) -> Latest:
            return chosen(0)

    host = Host(IDENTITY, Memory())
    other = Proposal(ProposalId(b"o" * 16, 1), b"other")
    host.acceptor.handle(Commit(Instance("foo", 1), other.id, other))
    host.acceptor.handle(Commit(Instance("foo", 0), other.id, other))
    monkeypatch.setattr(host, "known", lambda _: -1)
    await CatchUp(host, Others()).learn_all()  # type: ignore[arg-type]
    monkeypatch.undo()
    assert host.known("bar") == host.known("qux") == 1
    assert "cannot learn 'foo': another proposal is known" in caplog.text


async def test_who_was_suspended_goes_through_all_keys(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile trio's clock stands still."""
    now = 1e9
    monkeypatch.setattr(catchup, "time", lambda: now + trio.current_time())

    class Others:
        async def read(self, key: str, ver: int) -> None: ...

    learner = CatchUp(Host(IDENTITY, Memory()), Others())  # type: ignore[arg-type]
    learner.due = later = trio.current_time() + CATCH_UP_INTERVAL
    async with trio.open_nursery() as nursery:
        nursery.start_soon(learner.detect_absence)
        await trio.sleep(20.5)
        assert learner.due == later
        now += 3600
        await trio.sleep(1.0)
        assert learner.due <= trio.current_time()
        nursery.cancel_scope.cancel()


async def test_r12_without_a_reason_the_keys_are_gone_through_slowly(
    autojump_clock: MockClock,
) -> None:
    """If a reason comes meanwhile, the acceptor begins anew at full speed."""
    large = chosen(0, bytes(MIB))

    class Others:
        async def page(self, prefix: str, after: str, limit: int) -> ClientPage:
            return flat({"foo": large}), after + "x" if len(after) < 100 else None

    async def seconds() -> float:
        began = trio.current_time()
        await learner.learn_all()
        return trio.current_time() - began

    host = Host(IDENTITY, Memory())
    learner = CatchUp(host, Others())
    quick = await seconds()
    await trio.sleep(CATCH_UP_INTERVAL)
    assert await seconds() > 10 * quick
    await trio.sleep(CATCH_UP_INTERVAL)
    with trio.fail_after(4 * quick):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(learner.learn_all)
            await trio.sleep(3 * quick)
            host.acceptor.missed_unknown = True
    assert await seconds() == pytest.approx(quick)
