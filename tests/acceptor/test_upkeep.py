"""On real stores: scans stop visiting deleted keys by themselves, and compact frees their space."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from paxoskv import open_kv
from paxoskv._base.identity import Address
from paxoskv._base.tasks import map_concurrently
from paxoskv.acceptor import _upkeep
from paxoskv.acceptor.failures import Lifetime, Trouble
from paxoskv.limits import KIB, MIB
from paxoskv.storage import journal
from paxoskv.storage.directory import init_cluster
from paxoskv.storage.keys import Keys

from ..storage.format5 import unpack
from ..storage.format5.make import SMALL_JOURNAL
from ..storage.test_keys import new_rows
from ..storage.test_upgrade import large_journals, served


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[Keys]:
    """The keys of each acceptor that has started. Their upkeep is eager."""
    found: list[Keys] = []
    init = _upkeep.Upkeep.__init__

    def note(self: _upkeep.Upkeep, keys: Keys) -> None:
        init(self, keys)
        found.append(keys)

    monkeypatch.setattr(_upkeep.Upkeep, "__init__", note)
    monkeypatch.setattr(_upkeep, "OBSOLETE_INTERVAL", 0.05)
    monkeypatch.setattr(_upkeep, "MAX_OBSOLETE_ROWS", 1)
    monkeypatch.setattr(_upkeep, "MIGRATED_KEYS", 8)
    return found


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    large_journals(monkeypatch)
    (directory,) = init_cluster(tmp_path / "cluster", [Address("127.0.0.1", 1)])
    return directory


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(0.05)


def visited(keys: Keys) -> list[str]:
    return [name for name, _ in keys.live("", "")]


def size_of(directory: Path) -> int:
    return sum(table.stat().st_size for table in directory.glob("store/*.sst"))


async def test_an_idle_acceptor_stops_visiting_checkpointed_keys_that_are_deleted(
    directory: Path, opened: list[Keys]
) -> None:
    names = [f"jobs/{number:02}" for number in range(20)]
    async with served([directory]) as addresses, open_kv(addresses, timeout=60) as kv:
        await map_concurrently(lambda name: kv.put(name, 0), names)
    async with served([directory]) as addresses, open_kv(addresses, timeout=60) as kv:
        await map_concurrently(kv.delete, names[1:])
        await until(lambda: visited(opened[-1]) == names[:1])


async def test_obsolete_rows_cause_a_checkpoint_only_if_none_happens_anyway(
    autojump_clock: MockClock,
) -> None:
    """Each checkpoint may cause a compaction, so a busy acceptor must not get additional ones."""
    keys = Keys(new_rows())
    keys.obsolete = _upkeep.MAX_OBSOLETE_ROWS
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_upkeep.Upkeep(keys).run, Lifetime(Trouble()), lambda: True)
        for _ in range(10):
            await trio.sleep(0.9 * _upkeep.OBSOLETE_INTERVAL)
            assert not keys.wants_checkpoint()
            keys.checkpoints += 1
        await trio.sleep(2.05 * _upkeep.OBSOLETE_INTERVAL)
        assert keys.wants_checkpoint()
        keys.checkpoints += 1
        assert not keys.wants_checkpoint(), "one is enough"
        nursery.cancel_scope.cancel()


async def test_the_deleted_keys_of_format_5_are_moved_in_the_background(
    tmp_path: Path, opened: list[Keys], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, size in SMALL_JOURNAL.items():
        monkeypatch.setattr(journal, name, size)
    expected = unpack(tmp_path)
    async with served([tmp_path / number for number in "123"]):
        up_to_date, *_ = opened
        await until(lambda: visited(up_to_date) == sorted(expected["live"]))


async def test_when_compact_returns_the_space_of_deleted_values_is_free(directory: Path) -> None:
    names = [f"jobs/{number}" for number in range(40)]
    async with served([directory]) as addresses, open_kv(addresses, timeout=60) as kv:
        await map_concurrently(lambda name: kv.put(name, bytes(50 * KIB)), names)
    async with served([directory]) as addresses, open_kv(addresses, timeout=60) as kv:
        for some in names[:20], names[20:]:
            before = size_of(directory)
            await map_concurrently(kv.delete, some)
            assert await kv.compact("jobs/") == []
            assert size_of(directory) < before - 0.9 * MIB
