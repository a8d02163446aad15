"""The blocks that run through one shared object, and which of them an exit belongs to.

Python does not tell ``__exit__`` which ``__enter__`` it ends. Nor does the thread: a web framework
may run the two in different threads of a pool, which serve other requests in between. What stays
the same is the frame with the ``with`` statement, so that is compared first.

A *who* is the current thread or task, as any object that can be compared with ``==``.
"""

from __future__ import annotations

import inspect
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final, Generic, TypeVar

from ._acquisition import Acquisition

StateT = TypeVar("StateT")

_PASSING_ON: Final = frozenset({"__enter__", "__exit__", "__aenter__", "__aexit__"})


@dataclass(eq=False)
class Use(Generic[StateT]):
    """One block that was entered.

    Attributes:
        acquisition: what it holds.
        who: the thread or task that has entered it.
        state: what that has stored for the exit.
        frame: the frame that has entered it; None after its exit.
        instruction: where that frame was at the time.
        running: whether it is not known to have been left.
    """

    acquisition: Acquisition
    who: object
    state: StateT
    frame: FrameType | None
    instruction: int
    running: bool = True


_entered: Final[ContextVar[tuple[Use[Any], ...]]] = ContextVar("paxoskv_blocks", default=())


def uses_around(who: object) -> list[Use[Any]]:
    """Return the blocks that the caller is in, from the outside in.

    These were entered by the same thread or task in the same ``contextvars`` context. So they
    include neither those of a parent task, nor those of another request that this thread served.
    """
    return [use for use in _entered.get() if use.running and use.who == who]


def check_not_nested(acquisition: Acquisition, who: object) -> None:
    """Raise ``RuntimeError`` if the caller would wait for ever for a lock that it holds itself."""
    if any(acquisition.waits_for_ever_for(use.acquisition) for use in uses_around(who)):
        raise RuntimeError(
            f"the caller already holds {acquisition}, and would wait for itself for ever: "
            "locks are not reentrant, so take it only once"
        )


class Uses(Generic[StateT]):
    """The running blocks of one reusable context manager. Any thread may call this.

    Call :meth:`enter` and :meth:`leave` directly from its ``__enter__`` and ``__exit__``, or from
    their async counterparts, because they look at the frame that called those.

    Args:
        pooled: whether a who may serve several callers in turn, as threads do and tasks do not.
    """

    def __init__(self, *, pooled: bool) -> None:
        self._pooled = pooled
        self._uses: list[Use[StateT]] = []  # not yet returned by `leave`, oldest first
        self._running = 0  # entries minus exits
        self._lock = threading.RLock()  # the garbage collector may end a block at any moment

    def enter(self, acquisition: Acquisition, who: object, state: StateT) -> None:
        """Record that a block begins, with an acquisition that is held."""
        use = Use(acquisition, who, state, *_caller())
        _entered.set((*[each for each in _entered.get() if each.running], use))
        with self._lock:
            self._uses.append(use)
            self._running += 1

    def leave(self, who: object) -> tuple[Use[StateT] | None, list[Use[StateT]]]:
        """Record that a block ends, and return what is to be released.

        If it is not certain which block ends, nothing is returned that is still held: that stays
        until the last block has ended.

        Returns:
            The use of the caller, who is to hear of its loss, or None; and those of earlier exits.

        Raises:
            RuntimeError: no block runs.
        """
        frame, instruction = _caller()
        with self._lock:
            if not self._running:
                raise RuntimeError("this block was left more often than it was entered")
            self._running -= 1
            own = self._certain(who, frame, instruction) or self._harmless(who)
            others = [use for use in self._uses if use is not own]
            self._uses, others = (others, []) if self._running else ([], others)
        for use in others if own is None else [own, *others]:
            use.running, use.frame = False, None
        return own, others

    def _certain(
        self, who: object, frame: FrameType | None, instruction: int
    ) -> Use[StateT] | None:
        """Return the use that the caller has entered, if that can be told."""
        # A frame that enters and leaves with one instruction is the loop of a pool or a scheduler.
        found = [
            use
            for use in self._uses
            if frame is not None and use.frame is frame and use.instruction != instruction
        ]
        if not found and not self._pooled:
            found = [use for use in self._uses if use.who == who]
        found = [use for use in found if use in _entered.get()] or found
        return found[-1] if found else None

    def _harmless(self, who: object) -> Use[StateT] | None:
        """Return the likeliest use, unless another block might still rely on it."""
        likely = [use for use in self._uses if use.who == who] or self._uses
        lost = [use for use in likely if use.acquisition.lost]
        found = lost or ([] if self._running else likely)
        return found[0] if found else None


def _caller() -> tuple[FrameType | None, int]:
    """Return the frame on whose behalf a context manager is called, and its instruction."""
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_code.co_name in _PASSING_ON
        or frame.f_globals.get("__name__") in {__name__, "contextlib"}
    ):
        frame = frame.f_back
    return frame, -1 if frame is None else frame.f_lasti
