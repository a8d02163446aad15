"""Run an example of the manual, and check the results that its comments show.

A comment shows a result if it begins like a value, as in ``True, None`` or ``Entry(key='a', ...)``.
It must then match the ``repr`` of what its statement evaluates, assigns or prints; ``...`` stands
for any text. Usage: ``python examples.py CODE``.
"""

from __future__ import annotations

import ast
import inspect
import io
import re
import sys
import tokenize
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType
from typing import Any

_VALUE = re.compile(r"""# ((True|False|None|-?[\d.]+)(,.*)?|['"\[{].*|[A-Z]\w*\(.*)""")


def shown_results(code: str) -> dict[int, str]:
    """Return the results that the comments show, by the number of their line."""
    found = {}
    for token in tokenize.generate_tokens(io.StringIO(code).readline):
        if token.type == tokenize.COMMENT and (match := _VALUE.fullmatch(token.string)):
            line, _ = token.start
            found[line] = match[1]
    return found


def awaits(code: str) -> bool:
    """Return whether an example awaits outside any function, as the inside of a program may."""
    return bool(_compile(ast.parse(code)).co_flags & inspect.CO_COROUTINE)


def run(code: str) -> None:
    """Run a program. Raise AssertionError if a result differs, or its line is never reached."""
    with _checking(code) as (program, names):
        exec(program, names)


async def run_fragment(code: str, **given: object) -> None:
    """Like :func:`run`, for a part of a program, which may await and use the ``given`` names."""
    with _checking(code) as (program, names):
        if coroutine := eval(program, names | given):
            await coroutine


def _compile(tree: ast.Module) -> CodeType:
    return compile(tree, "<example>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@contextmanager
def _checking(code: str) -> Iterator[tuple[CodeType, dict[str, Any]]]:
    """Yield an example with a check for each shown result, and the globals that it needs."""
    shown = shown_results(code)
    unchecked = {*shown}

    def check(value: object, line: int) -> object:
        text = ", ".join(map(repr, value)) if type(value) is tuple else repr(value)
        pattern = ".*".join(map(re.escape, shown[line].split("...")))
        assert re.fullmatch(pattern, text), f"the comment shows {shown[line]}, but it is {text}"
        unchecked.discard(line)
        return value

    def checked(value: ast.expr, line: int) -> ast.expr:
        return ast.Call(ast.Name("__check__", ast.Load()), [value, ast.Constant(line)], [])

    tree = ast.parse(code)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr | ast.Assign) and node.end_lineno in shown:
            match node.value:
                case ast.Call(ast.Name("print"), [printed]):
                    node.value.args = [checked(printed, node.end_lineno)]
                case value:
                    node.value = checked(value, node.end_lineno)
    yield _compile(ast.fix_missing_locations(tree)), {"__name__": "__main__", "__check__": check}
    assert not unchecked, f"never computed: {[shown[line] for line in sorted(unchecked)]}"


if __name__ == "__main__":
    _, source = sys.argv
    run(source)
