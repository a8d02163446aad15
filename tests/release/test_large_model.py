"""The step `large-model` passes only if it has explored all of a model within its limits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.checkers.model.configs import FITTING, LARGE

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="a release needs Unix")


def check(name: str, setting: str = "") -> subprocess.CompletedProcess[str]:
    change = f"step.{setting}" if setting else ""
    code = f"import tests.release.large_model as step\n{change}\nstep.check({name!r})"
    root = Path(__file__).parents[2]
    return subprocess.run(
        [sys.executable, "-c", code], cwd=root, capture_output=True, text=True, timeout=30
    )


@pytest.mark.processes
@pytest.mark.parametrize(
    ("setting", "limit"),
    [("MAX_MEMORY_BYTES = 2**20", "1 MiB of memory"), ("MAX_CPU_SECONDS = 0", "0 s of CPU time")],
)
def test_a_model_over_a_limit_fails_and_says_what_to_do(setting: str, limit: str) -> None:
    done = check("three sets", setting)
    assert done.returncode == 1
    assert f"'three sets' is too large: it needs more than {limit}" in done.stderr
    assert "Remove it from FITTING" in done.stderr
    assert "python -m tests.checkers.model --only 'three sets'" in done.stderr


@pytest.mark.processes
def test_a_model_within_the_limits_passes() -> None:
    done = check("two members settle for readers")
    assert (done.returncode, done.stderr) == (0, "")


def test_only_large_models_are_drawn() -> None:
    assert set() < set(FITTING) <= LARGE.keys()
