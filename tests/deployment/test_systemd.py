"""systemd understands the unit, and rates it as hardened."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[2] / "docs/deploy/paxoskv.service"
MAX_EXPOSURE = 20  # of 100; a unit without hardening has more than 90


@pytest.mark.parametrize(
    "check", [["verify"], ["security", "--offline=yes", f"--threshold={MAX_EXPOSURE}"]]
)
def test_systemd_has_no_complaint(check: list[str], tmp_path: Path) -> None:
    installed = tmp_path / UNIT.name
    installed.write_text(UNIT.read_text().replace("/opt/paxoskv", sys.prefix))
    done = subprocess.run(
        ["systemd-analyze", *check, installed], capture_output=True, text=True, check=False
    )
    # It reports an unknown setting only on standard error, and succeeds.
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
