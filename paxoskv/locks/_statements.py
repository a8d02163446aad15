"""Match the exit of a reusable context manager to its entry.

Python does not tell ``__exit__`` which entry it ends, and does not guarantee to run it: Ctrl-C may
arrive at its first instruction. But a ``with`` statement looks up ``__exit__`` before the entry,
and holds the only reference to it until the statement ends. So each statement gets its own
``__exit__`` object, and if that is released before it has done its work, the block has ended.

An ``ExitStack`` also looks up ``__exit__`` before the entry, on the class. It too gets its own
object, but may release it without ending the block. Direct ("bare") calls get the plain method.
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

_Key: TypeAlias = tuple[int, int, CodeType]  # id of the manager or its class, id of the frame

_entering: Final[dict[_Key, Statement]] = {}


class Statement:
    """One execution of a ``with`` or ``async with`` statement, or one ``ExitStack`` entry.

    Only its exit object may refer to it. Then, if the garbage collector finds a generator suspended
    in the block, the generator ends the block itself and ``on_skip`` is not called first.

    Attributes:
        frame: the id of the frame that cannot leave the statement without ending the block; None
            for an ``ExitStack``, which may be passed elsewhere.
        use: the use that the entry created.
        on_skip: called if the exit object is released before :meth:`done` was called.
    """

    def __init__(self, key: _Key, exit_: object, frame: int | None) -> None:
        self.frame = frame
        self.use: Any = None
        self.on_skip: Callable[[], object] = lambda: None
        self._key = key
        self._exit: weakref.ref[object] | None = weakref.ref(exit_, self._dropped)

    def done(self) -> None:
        """Record that ``on_skip`` is no longer needed."""
        self._exit = None

    def _dropped(self, _: object) -> None:
        if _entering.get(self._key) is self:
            del _entering[self._key]
        self.on_skip()


def entering_statement(manager: object) -> Statement | None:
    """Return the statement that is running the calling entry, or None for a bare call."""
    frame = sys._getframe(1).f_back
    if frame is None:
        return None
    statement = _entering.pop(_key(manager, frame), None)
    return statement or _entering.pop(_key(type(manager), frame), None)


def is_on_stack(frame_id: int | None) -> bool:
    """Return whether the frame with this id is on the current call stack."""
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
    """Return whether a frame is looking up a ``with`` statement's methods or calling its entry."""
    code, at = frame.f_code.co_code, frame.f_lasti
    while at > 0 and opname[code[at]] in _CALLS:
        at -= 2
    return opname[code[at]] in _FETCHES


def _owner(frame: FrameType) -> int:
    """Return the id of a frame or, inside a ``@contextmanager``, of the frame entering it."""
    while (
        (entry := frame.f_back) is not None
        and entry.f_globals.get("__name__") == "contextlib"
        and entry.f_back is not None
        and _begins_statement(entry.f_back)
    ):
        frame = entry.f_back
    return id(frame)
