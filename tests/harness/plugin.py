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

# What the command that repeats a failure must carry over.
_VARIABLES = "PYTHONHASHSEED", "PAXOSKV_ENGINE"
_OPTIONS = "--seed", "--lag", "--hypothesis-profile", "--hypothesis-seed"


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
        seed = 0 if has_mark("fixed_seed") else option("seed")
        fix_seeds(patch, f"{test.nodeid} {seed}")
        yield


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    if not reports:
        return
    command = [f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ]
    options = {name: config.getoption(name, None) for name in _OPTIONS}
    command += ["pytest", *(f"{name}={val}" for name, val in options.items() if val is not None)]
    terminalreporter.section("to repeat a failure")
    for test in dict.fromkeys(report.nodeid for report in reports):
        terminalreporter.line(shlex.join([*command, config.cwd_relative_nodeid(test)]))
