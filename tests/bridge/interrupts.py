"""Interrupt a piece of code at each point where Python can run a signal handler, one at a time.

These points are the start of a Python function, and the return from any function. (Python also runs
handlers where a loop repeats; our loops all call something.)
"""

from __future__ import annotations

import dis
import gc
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from random import Random
from types import FrameType
from typing import NoReturn

_SUSPENDS = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR

# What the standard library does within these is no concern of ours, and not safe from interrupts.
_ATOMIC = ("threading", "asyncio", "concurrent", "selectors", "importlib", "weakref", "_weakrefset")


class AlarmError(Exception):
    """What a signal handler raises that is not that of Ctrl-C."""


class Interrupts:
    """Iterate over this, and run the same code under :meth:`armed` each time.

    Each run is interrupted at the first point that no run was interrupted at. The iteration ends
    after a run that met no such point.

    Args:
        handler: is called with the frame, as a signal handler is.
        where: selects frames; by default all that run for paxoskv.
        share: interrupts only at this share of the points, drawn with a fixed seed.

    Attributes:
        at: the point at which this run was interrupted; "" if it was not.
    """

    def __init__(
        self,
        handler: Callable[[FrameType], object],
        where: Callable[[FrameType], bool] = lambda _: True,
        share: float = 1.0,
    ) -> None:
        self.at = ""
        self._met = False
        self._handler = handler
        self._where = where
        self._share = share
        self._rng = Random(0)
        self._seen: set[tuple[object, ...]] = set()

    def __iter__(self) -> Iterator[int]:
        while self.at or not self._seen:
            self.at = ""
            yield len(self._seen)
            if not self._seen:
                assert self._met, "no code of paxoskv has run"
                return

    @contextmanager
    def armed(self) -> Iterator[None]:
        """Interrupt this thread once at most during a block."""
        gc.disable()  # it would run the finalizers of others, whose exceptions Python discards
        sys.setprofile(self._profile)
        try:
            yield
        finally:
            sys.setprofile(None)
            gc.enable()

    def _profile(self, frame: FrameType, event: str, _: object) -> None:
        if not _runs_handlers(frame, event):
            return
        code = frame.f_code
        point = (event, *_stack(frame))
        self._met |= len(point) > 1
        if len(point) > 1 and point not in self._seen and self._where(frame):
            self._seen.add(point)
            if self._rng.random() >= self._share:
                return
            self.at = f"{event} in {code.co_qualname}, {code.co_filename}:{frame.f_lineno}"
            sys.setprofile(None)
            self._handler(frame)


def _runs_handlers(frame: FrameType, event: str) -> bool:
    """Return whether Python may run signal handlers at an event of the profiler."""
    code = frame.f_code
    if event == "call":  # but not what resumes a generator or a coroutine
        return not code.co_flags & _SUSPENDS or frame.f_lineno == code.co_firstlineno
    if event == "return":  # but not by an exception, and not to `with`, `for` or `await`
        return (
            "RETURN" in dis.opname[code.co_code[frame.f_lasti]]
            and not code.co_flags & _SUSPENDS
            and code.co_name not in ("__enter__", "__exit__")
        )
    return event == "c_return"


def _stack(frame: FrameType | None) -> list[object]:
    """Return the instructions that lead to a frame, or nothing if it does not run for paxoskv."""
    stack: list[object] = []
    ours = False
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == "tests" or (package in _ATOMIC and ours):
            break
        if package in _ATOMIC:
            return []
        ours |= package == "paxoskv" or _wraps_ours(frame)
        stack += id(frame.f_code), frame.f_lasti
        frame = frame.f_back
    return stack if ours else []


def _wraps_ours(frame: FrameType) -> bool:
    """Return whether a frame enters or leaves a context manager that is a generator of paxoskv."""
    if frame.f_globals.get("__name__") != "contextlib":
        return False
    generator = getattr(frame.f_locals.get("self"), "gen", None)
    code = getattr(generator, "gi_code", None) or getattr(generator, "ag_code", None)
    return code is not None and code.co_filename.startswith(sys.modules["paxoskv"].__path__[0])


PATIENCE = 60


def ctrl_c(_: FrameType) -> NoReturn:
    raise KeyboardInterrupt


@contextmanager
def raised(interrupts: Interrupts, kind: type[BaseException] = KeyboardInterrupt) -> Iterator[None]:
    """Check that a block raises the interrupt itself if it was interrupted, and else nothing."""
    try:
        yield
    except kind:
        assert interrupts.at
    except BaseException as error:
        error.add_note(f"interrupted at {interrupts.at}")
        raise
    else:
        assert not interrupts.at, f"the interrupt at {interrupts.at} was lost"


def returns(function: Callable[[], object], at: str) -> None:
    """Check that a function returns in another thread, whatever the timeout of the client does."""
    done: list[object] = []
    thread = threading.Thread(target=lambda: done.append(function()), daemon=True)
    thread.start()
    thread.join(PATIENCE)
    assert done, f"it hangs after an interrupt at {at}"
