"""The README is short, and its first program uses the store that its commands start."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from . import examples as runner
from .test_tutorial import BLOCK, INIT, in_terminal, on_free_ports

TEXT = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def test_it_is_short_and_shows_the_duel_early() -> None:
    assert len(TEXT.split()) <= 850
    assert "python -m bench duel" in "".join(TEXT.splitlines()[:70])


@pytest.mark.processes
def test_the_first_program_writes_to_the_store_of_dev(tmp_path: Path) -> None:
    """It runs twice, as a reader may run it."""
    init, text = on_free_ports(f"{INIT}\0{TEXT}").split("\0")
    (_, commands), (_, program), *_ = re.findall(BLOCK, text)
    (tmp_path / "first.py").write_text(program)
    script = f"""{init}
        {commands[commands.index("paxoskv dev") :].strip()} > dev.log 2>&1 &
        until grep -qs ^export dev.log; do kill -0 $! || exit; sleep 0.05; done
        for _ in 1 2; do python {runner.__file__} "$(cat first.py)"; echo "program: $?"; done
        eval "$(grep ^export dev.log)"
        paxoskv get --raw bar; echo
        kill %1; wait %1; echo "dev: $?"
    """
    shown = ["second", "program:", "0"] * 2 + ["second", "dev:", "0"]
    assert in_terminal(script, tmp_path).split() == shown
