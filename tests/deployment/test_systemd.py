"""systemd understands the units, and rates them as hardened."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

UNITS = sorted((Path(__file__).parents[2] / "docs/deploy").glob("*.service"))
TIMED = [each for each in UNITS if each.with_suffix(".timer").exists()]
MAX_EXPOSURE = 20  # of 100; a unit without hardening has more than 90


@pytest.mark.parametrize("unit", UNITS, ids=lambda each: each.name)
@pytest.mark.parametrize(
    "check", [["verify"], ["security", "--offline=yes", f"--threshold={MAX_EXPOSURE}"]]
)
def test_systemd_has_no_complaint(check: list[str], unit: Path, tmp_path: Path) -> None:
    installed = tmp_path / unit.name
    installed.write_text(unit.read_text().replace("/opt/paxoskv", sys.prefix))
    done = subprocess.run(
        ["systemd-analyze", *check, installed], capture_output=True, text=True, check=False
    )
    # It reports an unknown setting only on standard error, and succeeds.
    assert (done.returncode, done.stderr) == (0, ""), done.stdout


@pytest.mark.parametrize("unit", TIMED, ids=lambda each: each.name)
def test_a_failed_job_stays_failed_until_its_timer_repeats_it(unit: Path) -> None:
    """A unit that waits for its restart is "activating", which `systemctl --failed` omits."""
    assert not [each for each in unit.read_text().splitlines() if each.startswith("Restart")]


@pytest.mark.parametrize("unit", sorted({*UNITS} - {*TIMED}), ids=lambda each: each.name)
def test_no_failure_is_final(unit: Path) -> None:
    """Exit codes 2 and 6 also have causes that pass, such as a late clock or a full disk."""
    settings = {*unit.read_text().splitlines()}
    assert {"Restart=on-failure", "StartLimitIntervalSec=0"} <= settings
    assert not [each for each in settings if each.startswith("RestartPreventExitStatus")]
