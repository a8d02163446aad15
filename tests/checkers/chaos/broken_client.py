"""``python -m tests.checkers.chaos.broken_client NAME SPEC``: a client with a planted bug.

The simulation (`tests.checkers.simulation`) plants these bugs as well.
"""

from __future__ import annotations

import sys
from typing import Any

from paxoskv import KV, sync
from paxoskv._bridge import direct_writes
from paxoskv._bridge.direct_writes import DirectCalls
from paxoskv.paxos.outcomes import Unreported
from paxoskv.paxos.round import Round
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


def _any_response(collect: Any) -> object:
    def broken(self: DirectCalls, round_: Round, deadline: float, count: Any) -> None:
        def as_vote(acceptor: bytes, replies: Any) -> Any:
            return count(acceptor, replies and {})

        collect(self, round_, deadline, as_vote if round_.is_fast else count)

    return broken


class _Majority(Round):
    has_enough_votes = property(lambda self: self.quorums.reached(self.responded))


_NO_NOTICE = replacement(DirectCalls, "_announce", lambda *_, **__: None)
"""A notice may be lost (R8). One that reaches the voters would make the false win come true."""


def _forgetful(clean_up: Any) -> object:
    return lambda self, begun, _: clean_up(self, begun, False)


BUGS = {
    "nothing is remembered": (replacement(Unreported, "add", lambda *_: None), WINNER_LOSES),
    "a win is inherited twice": (Break(Unreported, "claim", _again_and_again), TWO_WINNERS),
    "an equal value counts as a win": (Break(KV, "set", _not_exclusive), TWO_WINNERS),
}
"""Each patch, and words of the problem that the run must report."""

DIRECT_BUGS = {
    "any response is a vote": (
        Break(DirectCalls, "_collect", _any_response),
        "two values of version",
    ),
    "a majority of votes wins": (
        Break(direct_writes, "Round", lambda _: _Majority, needs=_NO_NOTICE),
        "later not yet|there was a value",
    ),
    "trio begins anew": (
        replacement(sync.on_trio, "continuing", lambda kv, _: kv),
        "nobody proposed what version|written twice",
    ),
    "Ctrl-C forgets a set": (Break(DirectCalls, "_clean_up", _forgetful), WINNER_LOSES),
}
"""The same for direct writes, which no simulation reaches. The words are regular expressions."""

if __name__ == "__main__":
    with applied((BUGS | DIRECT_BUGS)[sys.argv.pop(1)][0]):
        client.main()
