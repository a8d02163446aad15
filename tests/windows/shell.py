"""Runs commands on Windows or on Linux, as a terminal does."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE
from typing import NamedTuple

PATIENCE = 180
"""The seconds after which a command is taken to hang."""


class Process(subprocess.Popen):
    def line(self) -> str:
        """Return the next line of the output."""
        text = self.stdout.readline()
        assert text, self.stderr.read().decode(errors="replace")
        return text.decode().strip()

    def press_ctrl_c(self) -> int:
        """Return the exit code. Wine turns the signal into the console's event."""
        os.killpg(self.pid, signal.SIGINT)
        return self.wait(PATIENCE)


class Shell(NamedTuple):
    """A working directory, variables, and the command lines of ``python`` and ``paxoskv``."""

    folder: Path
    variables: dict[str, str]
    programs: dict[str, list[str | Path]]

    def given(self, **variables: str) -> Shell:
        return self._replace(variables=self.variables | variables)

    @contextmanager
    def start(self, program: str, *arguments: str | Path) -> Iterator[Process]:
        """Run a command during a block."""
        with Process(
            [*self.programs[program], *arguments],
            stdin=PIPE,  # under Wine, Python does not start if a standard stream is a file
            stdout=PIPE,
            stderr=PIPE,
            cwd=self.folder,
            env=self.variables,
            process_group=0,
        ) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *command: str | Path, code: int = 0, stdin: bytes = b"") -> bytes:
        """Check a command's exit code. Return its output, and after a failure its errors too."""
        with self.start(*command) as process:
            output, errors = process.communicate(stdin, PATIENCE)
        assert process.returncode == code, (output + errors).decode(errors="replace")
        assert b"Traceback" not in errors, errors.decode(errors="replace")
        return output + errors if code else output

    def refuses(self, *command: str, code: int) -> None:
        """Check that a command prints only the line of a refusal, and creates nothing."""
        before = {*self.folder.iterdir()}
        [line] = self.run(*command, code=code).splitlines()
        assert b"does not work on Windows, because" in line
        assert line.endswith(b"use WSL or Docker")
        assert {*self.folder.iterdir()} == before


@contextmanager
def reserved_address() -> Iterator[str]:
    """Yield an address on which a member can listen, and which Linux gives to nobody else."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reservation.getsockname()[1]}"
