"""The classic console of Windows would show escape sequences as text, so it gets none."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

DEMO = """
import sys, paxoskv._system
paxoskv._system.WINDOWS, sys.stdout.isatty = {is_windows}, lambda: True
from paxoskv._start import main
main()
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("is_windows", "variables", "has_colours"),
    [(True, {}, False), (True, {"WT_SESSION": "1"}, True), (False, {}, True)],
)
def test_only_a_capable_terminal_gets_colours(is_windows, variables, has_colours) -> None:
    env = {name: value for name, value in os.environ.items() if name != "WT_SESSION"} | variables
    command = sys.executable, "-c", DEMO.format(is_windows=is_windows), "demo"
    assert (b"\x1b" in subprocess.check_output(command, env=env)) == has_colours
