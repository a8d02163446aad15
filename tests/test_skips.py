"""In CI, a test that is skipped for a missing program fails."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from . import skips

EXAMPLES = """
import pytest

@pytest.mark.skipif(True, reason="not on the PATH: consul")
def test_marked(): pass

def test_called(): pytest.skip("curl is not installed")
def test_excused(): pytest.skip("not on the NODE_PATH: npm's consul")

@pytest.mark.xfail
def test_expected_to_fail(): assert False
"""


def test_the_plugin_is_loaded_and_ci_turns_it_on(request: pytest.FixtureRequest) -> None:
    assert request.config.pluginmanager.is_registered(skips)
    ci = request.config.rootpath / ".ci" / "run"
    assert not ci.exists() or f"export {skips.STRICT}=1" in ci.read_text()  # an sdist has no CI


@pytest.mark.processes
@pytest.mark.parametrize("strict", ["", "1"])
def test_a_skip_fails_only_in_ci(
    strict: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    (tmp_path / "test_examples.py").write_text(EXAMPLES)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such')")
    command = [sys.executable, "-m", "pytest", "-p", skips.__name__, "-p", "no:cacheprovider"]
    done = subprocess.run(
        [*command, "--continue-on-collection-errors", tmp_path],
        cwd=request.config.rootpath,
        env=os.environ | {skips.STRICT: strict},
        capture_output=True,
        text=True,
        check=False,
    )
    failed = re.findall(r"^(?:ERROR|FAILED) \S*(test_\w+)", done.stdout, re.MULTILINE)
    assert sorted(failed) == (["test_called", "test_marked", "test_module"] if strict else [])
    assert done.returncode == bool(strict)
