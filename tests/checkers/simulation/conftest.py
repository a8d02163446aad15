"""The search for runs that reach rare cases."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

import pytest

from tests.checkers.conftest import Search

from .run import Report

Reach = Callable[..., None]


@pytest.fixture
def reach(search: Search) -> Reach:
    """Return ``reach(limit, run, wanted)``, which runs seeds until all that is wanted has happened.

    ``wanted`` names outcomes, each once or with how often. They add up over the runs, of which none
    may have a violation. A fourth argument takes other counts than the outcomes from a report.
    """

    def reach(
        limit: int,
        run: Callable[[int], Report],
        wanted: Iterable[str],
        counts: Callable[[Report], Counter[str]] = lambda report: report.outcomes,
    ) -> None:
        missing = Counter(wanted)

        def is_enough(seed: int) -> bool:
            nonlocal missing
            report = run(seed)
            assert not report.violations, f"seed {seed}"
            missing -= counts(report)
            print(f"missing after seed {seed}: {dict(missing)}")
            return not missing

        search(limit, is_enough)

    return reach
