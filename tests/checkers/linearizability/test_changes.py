"""The check of a watch that skips no version accepts its errors, and nothing else for a change."""

from __future__ import annotations

import pytest

from .changes import REPEATS, SKIPS, Change, Told, check_changes

CHANGES = {"k": [Change(0), Change(2), Change(3)], "gone": [Change(0, forgotten=5)]}
GONE = Told(0, "gone", 0)


def saw(*vers: int) -> list[Told]:
    return [Told(1, "k", ver) for ver in vers]


def error(key: str, ver: int, time: int = 1) -> Told:
    return Told(time, key, ver, is_error=True)


CASES = {
    "all": ([GONE, *saw(0, 2, 3)], None),
    "also a late version": ([GONE, *saw(0, 1, 2, 3)], None),
    "a gap": ([GONE, *saw(0, 3)], SKIPS),
    "no end": ([GONE, *saw(0, 2)], SKIPS),
    "twice": ([GONE, *saw(0, 2, 2, 3)], REPEATS),
    "an announced gap": ([GONE, error("k", 3), *saw(3)], None),
    "a gap above the error": ([GONE, error("k", 1), *saw(3)], SKIPS),
    "an error that comes too late": ([GONE, *saw(3), error("k", 3)], SKIPS),
    "an error of another key": ([error("gone", 9, time=6), *saw(3)], SKIPS),
    "a forgotten key": (saw(0, 2, 3), SKIPS),
    "an error after its purge": ([*saw(0, 2, 3), error("", 9, time=6)], None),
    "an error before its purge": ([*saw(0, 2, 3), error("", 9, time=4)], SKIPS),
}


@pytest.mark.parametrize(("told", "wrong"), CASES.values(), ids=CASES)
def test_a_verdict(told: list[Told], wrong: str | None) -> None:
    found = [*check_changes(told, CHANGES, is_complete=True)]
    assert len(found) == bool(wrong), found
    assert all(each.startswith(wrong) for each in found)
