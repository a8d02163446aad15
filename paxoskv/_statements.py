"""Tie the exit of a reusable context manager to the ``with`` statement that will call it.

Python does not tell ``__exit__`` which entry it ends. Nor is it sure to run it: Ctrl-C may come at
its first instruction. But a statement fetches ``__exit__`` before the entry, and alone refers to it
until the statement is over. So each statement gets an ``__exit__`` of its own, and if that is
dropped before it has done its work, the block has ended.

Explicit calls, as those of an ``ExitStack``, get the plain method.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from dis import opname
from functools import partial
from types import FrameType, MethodType
from typing import Any, Final, TypeVar, cast

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

_FETCHES: Final = frozenset({"BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"})

_entering: Final[dict[tuple[int, int], Statement]] = {}  # by the ids of manager and frame


class Statement:
    """One run of a ``with`` or ``async with`` statement.

    Only its exit may refer to it. Then the garbage collector, when it finds a generator that is
    suspended in the block, lets the generator end the block and does not call ``on_skip`` before.

    Attributes:
        state: whatever the entry wants the exit to know.
        on_skip: is called if the statement is over, and :meth:`done` was not called.
    """

    def __init__(self, key: tuple[int, int], exit_: object) -> None:
        self.state: Any = None
        self.on_skip: Callable[[], object] = lambda: None
        self._key = key
        self._exit: weakref.ref[object] | None = weakref.ref(exit_, self._dropped)

    def done(self) -> None:
        """Take note that nothing is left for ``on_skip`` to do."""
        self._exit = None

    def _dropped(self, _: object) -> None:
        if _entering.get(self._key) is self:
            del _entering[self._key]
        self.on_skip()


def entering_statement(manager: object) -> Statement | None:
    """Return the statement that runs the calling entry; None: that is called explicitly."""
    return _entering.pop((id(manager), id(sys._getframe(1).f_back)), None)


def per_statement(method: FunctionT) -> FunctionT:
    """Decorate an exit, so that a statement calls it with the keyword argument ``statement``."""
    return cast("FunctionT", _Exit(method))


class _Exit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> Callable[..., Any]:
        if manager is None:
            return self._method
        frame = sys._getframe().f_back
        if frame is None or not _begins_statement(frame):
            return MethodType(self._method, manager)
        exit_, key = partial(self._method, manager), (id(manager), id(frame))
        exit_.keywords["statement"] = _entering[key] = Statement(key, exit_)
        return exit_


def _begins_statement(frame: FrameType) -> bool:
    return opname[frame.f_code.co_code[frame.f_lasti]] in _FETCHES
