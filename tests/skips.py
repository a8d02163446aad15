"""In CI, a skipped test fails: a program that is missing must not look like a promise kept.

``.ci/run`` sets the variable ``STRICT``. ``tests/conftest.py`` loads this plugin.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from typing import TypeVar

import pytest

ReportT = TypeVar("ReportT", pytest.CollectReport, pytest.TestReport)

STRICT = "TESTS_MUST_NOT_SKIP"

EXCUSES = (
    "npm's consul",  # `nox -s gateway` fails unless it is installed, or its registry is unreachable
    "this machine has no IPv6",
    "rocksdict, which this Python does not have",
)
"""The reasons for a skip that no installation can remove."""


def _fail_if_skipped(report: ReportT) -> ReportT:
    if report.skipped and os.environ.get(STRICT) and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        if not any(excuse in reason for excuse in EXCUSES):
            report.outcome = "failed"
            report.longrepr = f"{reason}, but {STRICT} is set. Add what is missing to .ci/install."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_if_skipped((yield))
