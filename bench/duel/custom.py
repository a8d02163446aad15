"""Loads the backoff function that ``--strategy FILE.py:FUNCTION`` names, and reports its faults.

Each proposer loads the file anew for each duel, and what it prints goes to standard error. If the
function raises, or returns anything but a finite number of at least 0, the run ends and names that
call. A seed fixes a simulated duel only if the function draws from nothing but ``random``.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from inspect import isfunction
from pathlib import Path
from types import ModuleType

from paxoskv.client.backoff import BackoffFunction, check_backoff, pause_of


class StrategyError(Exception):
    """A user's function cannot be loaded, has raised, or has returned no pause."""


def path_of(strategy: str) -> Path:
    """Return the file of ``FILE.py:FUNCTION``."""
    file = strategy.rpartition(":")[0]
    return Path(os.path.expanduser(file)).absolute()  # noqa: PTH111 - Path raises for "~a.py"


def load(strategy: str) -> BackoffFunction:
    """Run the file of ``FILE.py:FUNCTION``, and return the function.

    Raises:
        StrategyError: that has failed. The returned function raises it for its own faults too.
    """
    file, _, name = strategy.rpartition(":")
    path = path_of(strategy)
    names = vars(_run(path))
    function = names.get(name)
    if not callable(function):
        found = ", ".join(each for each, value in names.items() if isfunction(value))
        raise StrategyError(f"{file} has no function {name!r}; it has {found or 'none'}")
    with _users_code(path, strategy):
        check_backoff(function)

    def checked(lost_attempts: int, round_trip: float) -> float:
        with _users_code(path, f"{strategy}({lost_attempts}, {round_trip:.3g})"):
            return pause_of(function, lost_attempts, round_trip)

    return checked


def _run(path: Path) -> ModuleType:
    """Run a file as a new module, so that no duel inherits the variables of an earlier one."""
    try:
        source = path.read_bytes()
    except OSError as error:
        raise StrategyError(f"cannot read {path}: {error.strerror}") from None
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))  # it may import the files beside it
    module = ModuleType("duel_strategy")
    module.__file__ = str(path)
    sys.modules[module.__name__] = module  # a dataclass looks its module up
    with _users_code(path, f"loading {path}"):
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))  # noqa: S102
    return module


@contextmanager
def _users_code(path: Path, action: str) -> Iterator[None]:
    """Name the line of an error, and keep prints off standard output, which carries results."""
    try:
        with redirect_stdout(sys.stderr):
            yield
    except (Exception, SystemExit) as error:
        frames = traceback.walk_tb(error.__traceback__)
        lines = [line for frame, line in frames if frame.f_code.co_filename == str(path)]
        where = f" in line {lines[-1]}" if lines else ""
        raise StrategyError(f"{action} failed{where}: {type(error).__name__}: {error}") from error
