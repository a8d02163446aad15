"""Match the exit of a reusable context manager to its entry.

Python does not tell ``__exit__`` which entry it ends, and does not guarantee to run it: Ctrl-C may
arrive at its first instruction. But a ``with`` statement looks up ``__exit__`` before the entry,
and holds the only reference to it until the statement ends. So each statement gets its own
``__exit__`` object, and if that is released before it has done its work, the block has ended.

An ``ExitStack`` also looks up ``__exit__`` before the entry. It too gets its own object, but may
release it without ending the block. Direct ("bare") calls get the plain method.

No Python promises that a statement can be recognized. ``tests/locks/test_statements.py`` checks
each assumption, and this module tries both statements when it is imported. If that fails, they
count as bare calls, which never release a lock in doubt, and every nested acquisition is refused.
"""

from __future__ import annotations

import dis
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial, update_wrapper
from inspect import CO_COROUTINE
from types import CodeType, FrameType, MethodType
from typing import Any, Final, TypeAlias, TypeVar, cast

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

# The instructions with which a statement, and nothing else, looks up its exit. They are listed and
# not guessed, because a wrong guess would release a lock whose block is still running.
_FETCHES: Final = frozenset({"BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"})

_NAMING: Final = frozenset(dis.opname[each] for each in (*dis.hasname, *dis.haslocal, *dis.hasfree))

_STACK_ENTRIES: Final = frozenset({"enter_context", "enter_async_context"})

_Key: TypeAlias = tuple[int, int, CodeType]  # id of the manager or its class, id of the frame

_entering: Final[dict[_Key, Statement]] = {}

_recognized = True  # whether this Python's statements are recognized; see the end of the module


class Statement:
    """One execution of a ``with`` or ``async with`` statement, or one ``ExitStack`` entry.

    Only its exit object may refer to it. Then, if the garbage collector finds a generator suspended
    in the block, the generator ends the block itself and ``on_skip`` is not called first.

    Attributes:
        frame: the id of the frame that cannot leave the statement without ending the block; None
            for an ``ExitStack``, which may be passed elsewhere.
        is_in_coroutine: whether that frame is a coroutine, which only its event loop resumes.
        use: the use that the entry created.
        on_skip: called if the exit object is released before :meth:`done` was called.
    """

    def __init__(self, key: _Key, exit_: object, frame: FrameType | None) -> None:
        self.frame = None if frame is None else id(frame)
        self.is_in_coroutine = frame is not None and bool(frame.f_code.co_flags & CO_COROUTINE)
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


def may_be_on_stack(frame_id: int | None) -> bool:
    """Return whether a :attr:`Statement.frame` is on the call stack, or True if that is unknown."""
    if not _recognized:
        return True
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
        if frame is None:
            return self._method if manager is None else MethodType(self._method, manager)
        if manager is None:  # an ExitStack before Python 3.15, or the like, such as unittest's
            exit_, key, owner = partial(self._method), _key(kind, frame), None
            update_wrapper(exit_, self._method)
        elif _recognized and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _FETCHES:
            exit_, key, owner = partial(self._method, manager), _key(manager, frame), _owner(frame)
        elif (entry := _stack_entry(frame)) is not None:
            exit_, key, owner = partial(self._method, manager), _key(manager, entry), None
        else:
            return MethodType(self._method, manager)
        exit_.keywords["statement"] = _entering[key] = Statement(key, exit_, owner)
        return exit_


def _key(source: object, frame: FrameType) -> _Key:
    return id(source), id(frame), frame.f_code  # a later frame may get the same id


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _stack_entry(frame: FrameType | None) -> FrameType | None:
    """Return the ``ExitStack`` entry that a frame is, or helps from within the standard library."""
    while frame is not None and _module(frame) in sys.stdlib_module_names:
        if frame.f_code.co_name in _STACK_ENTRIES:
            return frame
        frame = frame.f_back
    return None


def _calls_for_statement(frame: FrameType) -> bool:
    """Return whether a frame that is calling an entry does so for a ``with`` statement.

    A bare call must name a variable or an attribute to get at the entry. A statement names nothing
    after its look-up, whichever instructions this Python uses to call and await.
    """
    code = frame.f_code.co_code
    for at in range(frame.f_lasti, -1, -2):
        name = dis.opname[code[at]]
        if name in _FETCHES or name in _NAMING:
            return name in _FETCHES
    return False


def _owner(frame: FrameType) -> FrameType:
    """Return a frame or, inside a ``@contextmanager``, the frame entering it."""
    while (
        (entry := frame.f_back) is not None
        and entry.f_code.co_name in ("__enter__", "__aenter__")
        and _module(entry) == "contextlib"
        and entry.f_back is not None
        and _calls_for_statement(entry.f_back)
    ):
        frame = entry.f_back
    return frame


class _Probe:
    def __enter__(self) -> Statement | None:
        return entering_statement(self)

    async def __aenter__(self) -> Statement | None:
        return entering_statement(self)

    @per_statement
    def __exit__(self, *_: object, statement: Statement | None = None) -> None:
        pass

    @per_statement
    async def __aexit__(self, *_: object, statement: Statement | None = None) -> None:
        pass


def _try_statements() -> bool:
    """Return whether both statements are traced to their frame, and keep their exit meanwhile."""

    @contextmanager
    def blocking() -> Iterator[Statement | None]:
        with _Probe() as statement:
            yield statement

    @asynccontextmanager
    async def awaiting() -> AsyncIterator[Statement | None]:
        async with _Probe() as statement:
            yield statement

    async def run() -> None:
        with blocking() as outer:
            async with awaiting() as inner:
                for each in (outer, inner):
                    kept = each and each._exit and each._exit()
                    passed.append(bool(each and kept and each.frame == id(sys._getframe())))

    passed: list[bool] = []
    with suppress(Exception):  # StopIteration, or whatever an unknown interpreter raises
        run().send(None)
    return passed == [True, True]


_recognized = _try_statements()
