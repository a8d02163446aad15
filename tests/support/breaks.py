"""The patch that plants a bug in the real code, and the search for the error that it causes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest


class Break(NamedTuple):
    """What to replace: an attribute of a class or module, and what makes it wrong."""

    owner: Any
    name: str
    make: Callable[[Any], Any]
    needs: Break | None = None  # a second break, without which this one does no harm

    def apply(self, patch: pytest.MonkeyPatch) -> None:
        """Replace the right function by the wrong one."""
        if self.needs:
            self.needs.apply(patch)
        patch.setattr(self.owner, self.name, self.make(getattr(self.owner, self.name)))


def replacement(owner: Any, name: str, wrong: object) -> Break:
    """Return a break whose wrong function or value does not depend on the right one."""
    return Break(owner, name, lambda _: wrong)


@contextmanager
def applied(*breaks: Break) -> Iterator[None]:
    """Apply breaks for the time of a block."""
    with pytest.MonkeyPatch.context() as patch:
        for each in breaks:
            each.apply(patch)
        yield


def find_error(
    patch: Break,
    run: Callable[[int], object],
    seeds: int,
    errors: tuple[type[BaseException], ...],
    violation: str,
) -> None:
    """Fail unless ``run(seed)`` raises a violation with the patch, and nothing without it.

    ``violation`` is a regular expression for the message. Other messages of ``errors`` do not end
    the search, because a bug may show in several ways. Any other exception does.
    """
    for seed in range(seeds):
        try:
            with applied(patch):
                run(seed)
        except errors as error:
            print(f"seed {seed}: {error}")
            if re.search(violation, str(error)):
                break
    else:
        pytest.fail(f"not found within {seeds} seeds: {violation}")
    run(seed)


def replaces(
    breaks: dict[str, Break], owner: Any, name: str, needs: Break | None = None
) -> Callable[[Callable[[Any], Any]], None]:
    """Decorate a function that makes the wrong function from the right one."""

    def register(make: Callable[[Any], Any]) -> None:
        breaks[make.__name__.strip("_").replace("_", " ")] = Break(owner, name, make, needs)

    return register
