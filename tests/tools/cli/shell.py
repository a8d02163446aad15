"""The `paxoskv` command without a process of its own, which takes a third of a second to start."""

from __future__ import annotations

import io
import json
import sys
from typing import Any, NamedTuple

import pytest

from paxoskv.tools.cli import main


class Done(NamedTuple):
    """How a command ended: its exit code, and what it wrote on standard output and error."""

    code: int
    output: bytes
    error: str

    @property
    def json(self) -> list[Any]:
        """What is in the lines of the output."""
        return [json.loads(line) for line in self.output.splitlines()]


class _Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


def command(
    *args: str,
    cluster: list[str] | None = None,
    given: bytes = b"",
    terminal: str = "",
    **environment: str,
) -> Done:
    """Run a command.

    Args:
        args: its arguments.
        cluster: the addresses in ``PAXOSKV_CLUSTER``.
        given: its standard input.
        terminal: the encoding of the terminal that it writes to; "": it writes to a pipe.
        environment: further variables of its environment.
    """
    if cluster:
        environment["PAXOSKV_CLUSTER"] = ",".join(cluster)
    output, error = io.BytesIO(), io.BytesIO()
    kind = _Terminal if terminal else io.TextIOWrapper
    with pytest.MonkeyPatch.context() as here:
        for name in ("PAXOSKV_CLUSTER", "NO_COLOR"):
            here.delenv(name, raising=False)
        for name, value in environment.items():
            here.setenv(name, value)
        here.setattr(sys, "argv", ["paxoskv", *args])
        here.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(given)))
        here.setattr(sys, "stdout", kind(output, encoding=terminal or "utf-8"))
        here.setattr(sys, "stderr", io.TextIOWrapper(error, encoding="utf-8"))
        with pytest.raises(SystemExit) as ended:
            main()
        sys.stdout.flush()
        sys.stderr.flush()
        code = ended.value.code
        assert isinstance(code, int)
        done = Done(code, output.getvalue(), error.getvalue().decode())
    sys.stderr.write(done.error)  # for the report of a test that fails
    return done
