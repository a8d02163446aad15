"""``python -m tests.checkers.chaos.broken_client NAME SPEC``: a client with a planted bug.

The simulation (`tests.checkers.simulation`) plants these bugs as well.
"""

from __future__ import annotations

import sys
from typing import Any

from paxoskv import KV
from paxoskv.paxos.outcomes import Unreported
from tests.support.breaks import Break, applied, replacement

from . import client

TWO_WINNERS = "two writers of version"
WINNER_LOSES = "told that it has lost"


def _again_and_again(claim: Any) -> object:
    def broken(self: Unreported, key: str, own: Any, winner: Any) -> bool:
        if attempts := self.versions.get((key, own[0])):
            attempts.heir = None
        return claim(self, key, own, winner)

    return broken


def _not_exclusive(set_: Any) -> object:
    async def broken(self: KV, key: str, ver: int, val: object, **options: Any) -> object:
        return await set_(self, key, ver, val, **options | {"exclusive": False})

    return broken


BUGS = {
    "nothing is remembered": (replacement(Unreported, "add", lambda *_: None), WINNER_LOSES),
    "a win is inherited twice": (Break(Unreported, "claim", _again_and_again), TWO_WINNERS),
    "an equal value counts as a win": (Break(KV, "set", _not_exclusive), TWO_WINNERS),
}
"""Each patch, and words of the problem that the run must report."""

if __name__ == "__main__":
    with applied(BUGS[sys.argv.pop(1)][0]):
        client.main()
