"""``python -m tests.checkers.chaos.broken_audit NAME SPEC``: a client with a bug in its watches."""

from __future__ import annotations

import sys
from typing import Any

from paxoskv.client.features import every
from paxoskv.client.features.every import EveryVersion
from paxoskv.paxos.operation import VERSION
from tests.checkers.linearizability.changes import SKIPS
from tests.support.breaks import Break, applied, replacement

from . import client
from .audit import TWICE


def _only_the_last(next_run: Any) -> object:
    async def broken(self: EveryVersion, key: str, at: int, read: list[Any]) -> object:
        run = await next_run(self, key, at, read)
        return run and run[-1:]

    return broken


BUGS = {
    "a backlog is skipped": (Break(EveryVersion, "_next_run", _only_the_last), SKIPS),
    "a put-back value counts as a change": (
        replacement(every, "written_at", lambda known: known[VERSION]),
        TWICE,
    ),
}
"""Each patch, and words of the problem that the run must report."""

if __name__ == "__main__":
    with applied(BUGS[sys.argv.pop(1)][0]):
        client.main()
