"""When progress is reported."""

from __future__ import annotations

from paxoskv._base.progress import REPORT_INTERVAL, ProgressTimer


def test_a_report_is_due_one_interval_after_the_start_or_the_last_report() -> None:
    start, *checks = [100, 100.75, 101, 101.75, 105.5, 106, 106.5]  # in intervals
    clock = (each * REPORT_INTERVAL for each in (start, *checks))
    timer = ProgressTimer(lambda: next(clock))
    assert [each for each in checks if timer.should_report()] == [101, 105.5, 106.5]
