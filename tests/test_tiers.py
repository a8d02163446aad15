"""No test is left out of all nox sessions, and none grows expensive unnoticed."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from . import tiers

ROOT = Path(__file__).parents[1]

EXAMPLES = """
import time, pytest
from tests import tiers

tiers.TIERS["quick"] = tiers.TIERS["quick"]._replace(aim=0.09 / tiers.MARGIN)  # it fails at 0.09 s

def burn():
    until = time.process_time() + 0.15
    while time.process_time() < until:
        pass

@pytest.fixture(autouse=True, scope="module")
def slowdown():
    tiers.slowdown = lambda: 1

def test_waits(): time.sleep(0.15)
def test_burns(): burn()

@pytest.mark.slow
@pytest.mark.processes
def test_marked(): burn()

@pytest.mark.search
def test_searches(): burn()

@pytest.mark.cpu(1)
def test_with_its_own_aim(): burn()

def test_on_a_slow_machine():
    tiers.slowdown = lambda: 100
    burn()
"""


def test_a_session_runs_each_tier_and_each_folder_that_is_not_collected() -> None:
    sessions = {
        node.name: ast.unparse(node)
        for node in ast.parse((ROOT / "noxfile.py").read_text()).body
        if isinstance(node, ast.FunctionDef)
    }
    for tier in tiers.TIERS:
        assert f"'-m', '{tier}" in sessions["check" if tier == "quick" else tier]
    for folder in tiers.OWN_SESSIONS:
        assert any(re.search(f"'tests[./]{folder}'", code) for code in sessions.values())
    for conftest in ROOT.glob("tests/*/**/conftest.py"):
        if "collect_ignore" in conftest.read_text():
            assert conftest.parent.name in tiers.OWN_SESSIONS


@pytest.mark.processes
def test_only_an_unmarked_test_that_uses_too_much_cpu_time_fails(tmp_path: Path) -> None:
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    command = [sys.executable, "-m", "pytest", "-p", "tests.tiers", "-p", "no:cacheprovider"]
    command += [str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert re.findall(r"^(?:ERROR|FAILED) \S*::(\w+)", done.stdout, re.MULTILINE) == ["test_burns"]
    assert "6 passed" in done.stdout
    assert "Make it cheaper, or mark it" in done.stdout
