"""The pytest plugin: ``--seed``, ``--lag``, and the command that repeats a failure."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

import pytest

from .clock import VirtualTime
from .lag import delay_member, delay_member_process
from .seeds import fix_seeds

_ON_THE_REAL_CLOCK = "real_time", "processes", "slow", "hypothesis"
_VARIABLES = "PYTHONHASHSEED", "PAXOSKV_ENGINE"
"""These change what a test does, too."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=0, help="draws other schedules, ids and backoffs")
    parser.addoption("--lag", type=int, choices=[1, 2, 3], help="delays that member of a cluster")


@pytest.fixture(autouse=True)
def _repeatable(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Fix the seeds, whichever tests ran before. A trio test also gets the virtual clock."""
    test, option = request.node, request.config.getoption
    has_mark = test.get_closest_marker
    with pytest.MonkeyPatch.context() as patch:  # a test may undo its own `monkeypatch`
        if option("lag") and not has_mark("no_lag"):
            delay_member(patch.setattr, option("lag"))
            if has_mark("processes"):
                delay_member_process(patch, option("lag"), tmp_path_factory.mktemp("lag"))
        has_clock = {"mock_clock", "autojump_clock"} & {*request.fixturenames}
        if has_mark("trio") and not has_clock and not any(map(has_mark, _ON_THE_REAL_CLOCK)):
            test.add_marker(pytest.mark.trio(run=VirtualTime(patch).run), append=False)
        fix_seeds(patch, f"{test.nodeid} {option('seed')}")
        yield


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    if not reports:
        return
    command = [f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ]
    command.append("pytest")
    for name in "--seed", "--lag", "--hypothesis-profile", "--hypothesis-seed":
        if (value := config.getoption(name, None)) is not None:
            command.append(f"{name}={value}")
    terminalreporter.section("to repeat a failure")
    for test in dict.fromkeys(report.nodeid for report in reports):
        terminalreporter.line(shlex.join([*command, config.cwd_relative_nodeid(test)]))
