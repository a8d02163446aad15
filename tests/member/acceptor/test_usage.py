"""The counts by client stay bounded, and still name a runaway writer."""

from __future__ import annotations

from trio.testing import MockClock

from paxoskv.limits import KIB, MIB
from paxoskv.member.acceptor.usage import MAX_NAMES, OTHER, WINDOW, Totals, Usage


async def test_r12_further_names_are_counted_together(mock_clock: MockClock) -> None:
    usage = Usage()
    for number in range(MAX_NAMES + 10):
        usage.add(f"pod-{number}", 2, 100)
    assert len(usage.totals) == MAX_NAMES + 1
    assert (usage.totals["pod-0"], usage.totals[OTHER]) == (Totals(2, 100), Totals(20, 1000))


async def test_a_runaway_writer_is_named_however_late_it_comes(mock_clock: MockClock) -> None:
    usage = Usage()
    usage.add("steady", 1, 10 * KIB)
    for number in range(4096):
        usage.add(f"pod-{number}", 1, 100)
        if number >= 2048:
            usage.add("runaway", 1, KIB)
    assert usage.largest_writers(2) == [("runaway", 2 * MIB), ("steady", 10 * KIB)]
    assert usage.totals["runaway"].written >= MIB
    assert "steady" in usage.totals
    assert len(usage.totals) == MAX_NAMES + 1
    assert len(usage.largest_writers(4096)) <= 2 * MAX_NAMES


async def test_equal_writers_do_not_displace_each_other(mock_clock: MockClock) -> None:
    usage, names = Usage(), [f"pod-{number}" for number in range(MAX_NAMES + 10)]
    for name in names * 3:
        usage.add(name, 1, MIB)
    assert [*usage.totals] == [OTHER, *names[:MAX_NAMES]]


async def test_only_recent_writers_are_named(mock_clock: MockClock) -> None:
    usage = Usage()
    usage.add("import", 1, MIB)
    mock_clock.jump(WINDOW)
    usage.add("reader", 1000, 0)
    usage.add("writer", 1, 5)
    assert usage.largest_writers() == [("import", MIB), ("writer", 5)]
    mock_clock.jump(WINDOW)
    usage.add("writer", 1, 5)
    assert usage.largest_writers() == [("writer", 10)]
    mock_clock.jump(2 * WINDOW)
    assert usage.largest_writers() == []
    assert usage.totals["import"] == Totals(1, MIB)
