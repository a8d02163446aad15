"""Which branches and statements no run has reached, and which of them have a reason."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple


class Place(NamedTuple):
    """A statement, with its block. Unlike a line number, this survives most changes of its file.

    Attributes:
        path: the file.
        function: the name of the innermost function, which may be the statement itself.
        text: how the statement's first line begins.
        is_false: whether only the branch is meant that skips the block.
    """

    path: str
    function: str
    text: str
    is_false: bool = False

    def lines(self, root: Path) -> range:
        """Return the numbers of its lines.

        Raises:
            LookupError: there is no such statement, or more than one.
        """
        source = (root / self.path).read_text()
        lines = source.splitlines()
        found = {
            span
            for function in ast.walk(ast.parse(source))
            if getattr(function, "name", None) == self.function
            for node in ast.walk(function)
            if (span := _span(node)) and lines[span.start - 1].strip().startswith(self.text)
        }
        if len({span.start for span in found}) != 1:
            raise LookupError(f"{self.path}: {self.function} has no single `{self.text}`")
        return min(found, key=len)


def _span(node: ast.AST) -> range | None:
    """Return the lines of a statement or a clause, or None for any other node."""
    if isinstance(node, ast.match_case):
        return range(node.pattern.lineno, node.body[-1].end_lineno + 1)
    if isinstance(node, ast.stmt | ast.ExceptHandler):
        return range(node.lineno, node.end_lineno + 1)
    return None


class Gap(NamedTuple):
    """A branch from one line to another that was never taken, or a line that was never run.

    Attributes:
        target: negative for the end of the function; None if ``line`` itself was never run.
    """

    path: str
    line: int
    target: int | None

    def describe(self, root: Path) -> str:
        """Describe it for people."""
        text = (root / self.path).read_text().splitlines()[self.line - 1].strip()
        if self.target is None:
            return f"{self.path}:{self.line}: `{text}` never runs"
        goal = "returns" if self.target < 0 else f"goes to line {self.target}"
        return f"{self.path}:{self.line}: `{text}` never {goal}"

    def is_in(self, place: Place, lines: range) -> bool:
        """Return whether it lies in, or leads into, a place that has these lines."""
        if self.path != place.path:
            return False
        if place.is_false:
            return self.line == lines.start and self.target not in (None, *lines)
        return self.line in lines or self.target == lines.start


def gaps_in(files: Mapping[str, Any]) -> list[Gap]:
    """Return the gaps in the ``files`` of a JSON report of coverage.py."""
    return [
        Gap(path, *gap)
        for path, report in files.items()
        for gap in (*report["missing_branches"], *((n, None) for n in report["missing_lines"]))
    ]


def within(gaps: Iterable[Gap], places: Iterable[Place], root: Path) -> list[Gap]:
    """Return the gaps that belong to any of these places."""
    spans = [(place, place.lines(root)) for place in places]
    return [gap for gap in gaps if any(gap.is_in(*span) for span in spans)]
