"""The blocks that run through one shared object, and which of them an exit belongs to.

A ``with`` statement and an ``ExitStack`` know their own block: see ``_statements``. A bare call of
``__exit__`` does not. Nor does its thread tell: a web framework may run entry and exit in different
threads of a pool, which serve other requests in between.

A *who* is the current thread or task, as any object that can be compared with ``==``.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from ._acquisition import Acquisition
from ._statements import Statement, is_on_stack

StateT = TypeVar("StateT")


@dataclass(eq=False)
class Use(Generic[StateT]):
    """One block that was entered.

    Attributes:
        acquisition: what it holds.
        who: the thread or task that has entered it.
        state: what that has stored for the exit.
        bare: whether a bare call has entered it.
        frame: as :attr:`Statement.frame`.
        running: whether no exit has been matched with it.
    """

    acquisition: Acquisition
    who: object
    state: StateT
    bare: bool
    frame: int | None
    running: bool = True


_entered: Final[ContextVar[tuple[Use[Any], ...]]] = ContextVar("paxoskv_blocks", default=())


def uses_around(who: object) -> list[Use[Any]]:
    """Return the blocks that the caller is in, from the outside in.

    These were entered by the same thread or task in the same ``contextvars`` context. So they
    include neither those of a parent task, nor those of another request that this thread served.
    """
    return [use for use in _entered.get() if use.running and use.who == who]


def check_not_nested(acquisition: Acquisition, who: object) -> None:
    """Raise ``RuntimeError`` if the caller would wait for ever for a lock that it holds itself.

    That is certain only inside a ``with`` statement. Any other block may be ended by somebody else.
    """
    if any(
        acquisition.waits_for_ever_for(use.acquisition) and is_on_stack(use.frame)
        for use in uses_around(who)
    ):
        raise RuntimeError(
            f"the caller already holds {acquisition}, and would wait for itself for ever: "
            "locks are not reentrant, so take it only once"
        )


class Uses(Generic[StateT]):
    """The running blocks of one reusable context manager. Any thread may call this."""

    def __init__(self) -> None:
        self._uses: list[Use[StateT]] = []  # that a bare exit may belong to, until they are freed
        self._lock = threading.RLock()  # the garbage collector may end a block at any moment

    def enter(
        self, acquisition: Acquisition, who: object, state: StateT, statement: Statement | None
    ) -> None:
        """Record that a block begins, with an acquisition that is held."""
        frame = None if statement is None else statement.frame
        use = Use(acquisition, who, state, bare=statement is None, frame=frame)
        _entered.set((*[each for each in _entered.get() if each.running], use))
        if statement is not None:
            statement.use = use
        if frame is None:
            with self._lock:
                self._uses.append(use)

    def leave(
        self, who: object, statement: Statement | None
    ) -> tuple[Use[StateT], list[Use[StateT]]]:
        """Record that a block ends.

        A bare exit is matched with the likeliest block. While a lost block runs, the exit may have
        been that one's, so what is still held is not freed until no lost block runs any more.

        Returns:
            The use of the caller; and all that are to be freed now, with or without that one.

        Raises:
            RuntimeError: no block runs.
        """
        known: Use[StateT] | None = None if statement is None else statement.use
        if known is not None and known.frame is not None:
            known.running = False
            return known, [known]
        with self._lock:
            running = [use for use in self._uses if use.running]
            own = known if known is not None and known in running else _likeliest(running, who)
            own.running = False
            in_doubt = any(use.running and use.acquisition.lost for use in running)
            freed = [
                use
                for use in self._uses
                if not use.running and (use is known or use.acquisition.lost or not in_doubt)
            ]
            self._uses = [use for use in self._uses if use not in freed]
        return own, freed


def _likeliest(running: list[Use[StateT]], who: object) -> Use[StateT]:
    if not running:
        raise RuntimeError("this block was left more often than it was entered")
    return max(reversed(running), key=lambda use: (use.bare, use.who == who, use.acquisition.lost))
