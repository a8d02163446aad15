"""Tie the exit of a reusable context manager to the entry that it will end.

Python does not tell ``__exit__`` which entry it ends. Nor is it sure to run it: Ctrl-C may come at
its first instruction. But a statement fetches ``__exit__`` before the entry, and alone refers to it
until the statement is over. So each statement gets an ``__exit__`` of its own, and if that is
dropped before it has done its work, the block has ended.

An ``ExitStack`` also fetches ``__exit__`` before the entry, from the class. It gets one of its own
too, but may drop that without ending the block. Bare calls get the plain method.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from dis import opname
from functools import partial, update_wrapper
from types import CodeType, FrameType, MethodType
from typing import Any, Final, TypeAlias, TypeVar, cast

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

_FETCHES: Final = frozenset({"BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"})

_CALLS: Final = frozenset({"CACHE", "CALL", "GET_AWAITABLE", "LOAD_CONST", "EXTENDED_ARG", "SEND"})

_Key: TypeAlias = tuple[int, int, CodeType]  # the ids of a manager or its class and of a frame

_entering: Final[dict[_Key, Statement]] = {}


class Statement:
    """One run of a ``with`` or ``async with`` statement, or of an ``ExitStack``'s stand-in for it.

    Only its exit may refer to it. Then the garbage collector, when it finds a generator that is
    suspended in the block, lets the generator end the block and does not call ``on_skip`` before.

    Attributes:
        frame: the id of the frame that cannot get past the statement without ending the block;
            None for a stand-in, which may be passed on.
        use: what the entry has begun.
        on_skip: is called if the exit is dropped, and :meth:`done` was not called.
    """

    def __init__(self, key: _Key, exit_: object, frame: int | None) -> None:
        self.frame = frame
        self.use: Any = None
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
    """Return the statement that runs the calling entry; None: that is a bare call."""
    frame = sys._getframe(1).f_back
    if frame is None:
        return None
    statement = _entering.pop(_key(manager, frame), None)
    return statement or _entering.pop(_key(type(manager), frame), None)


def is_on_stack(frame_id: int | None) -> bool:
    """Return whether the caller was called from the frame with this id, directly or not."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and id(frame) != frame_id:
        frame = frame.f_back
    return frame is not None


def per_statement(method: FunctionT) -> FunctionT:
    """Decorate an exit, so that a statement calls it with the keyword argument ``statement``."""
    return cast("FunctionT", _Exit(method))


class _Exit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> Callable[..., Any]:
        frame = sys._getframe().f_back
        if frame is None or not (manager is None or _begins_statement(frame)):
            return self._method if manager is None else MethodType(self._method, manager)
        if manager is None:
            exit_, key, owner = partial(self._method), _key(kind, frame), None
            update_wrapper(exit_, self._method)
        else:
            exit_, key, owner = partial(self._method, manager), _key(manager, frame), _owner(frame)
        exit_.keywords["statement"] = _entering[key] = Statement(key, exit_, owner)
        return exit_


def _key(source: object, frame: FrameType) -> _Key:
    return id(source), id(frame), frame.f_code  # a later frame may get the same id


def _begins_statement(frame: FrameType) -> bool:
    """Return whether a frame is fetching the methods for a statement, or calling its entry."""
    code, at = frame.f_code.co_code, frame.f_lasti
    while at > 0 and opname[code[at]] in _CALLS:
        at -= 2
    return opname[code[at]] in _FETCHES


def _owner(frame: FrameType) -> int:
    """Return the id of a frame; or, for a ``@contextmanager``, of the one that is entering it."""
    while (
        (entry := frame.f_back) is not None
        and entry.f_globals.get("__name__") == "contextlib"
        and entry.f_back is not None
        and _begins_statement(entry.f_back)
    ):
        frame = entry.f_back
    return id(frame)
