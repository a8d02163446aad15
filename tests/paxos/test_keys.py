"""What an acceptor remembers of a key: the usual vote, and a replay of the journal.

Both are checked in all states that a few requests can lead to.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import product
from random import Random
from typing import Any, TypeAlias

import pytest

from paxoskv.paxos.acceptor import Key
from paxoskv.paxos.messages import FAST, Accept, Ballot, Commit, Instance, Prepare, Proposal
from paxoskv.paxos.requests import to_array, usual

from .pure import proposal_of

ME, OTHER = b"m" * 16, b"o" * 16
VERSIONS = range(4)
P, Q = proposal_of(ME, b"p"), proposal_of(OTHER, b"q")
State: TypeAlias = tuple[Any, ...]
Ask: TypeAlias = Accept | Prepare | Commit


def view(key: Key) -> State:
    """Return all that is remembered of a key."""
    return key.top, key.reach, key.floor, key.chosen, *[key.register(ver) for ver in VERSIONS]


def do(key: Key, request: Ask, keep: int) -> None:
    if isinstance(request, Commit):
        key.commit(request.instance.ver, request.id, request.proposal, keep)
    else:
        key.answer(request)


def at(ver: int, proposal: Proposal) -> list[Ask]:
    """Return what may happen at a version, if this proposal is chosen there."""
    instance = Instance("foo", ver)
    return [
        Accept(instance, FAST, proposal, append=True),
        Accept(instance, FAST, Q if proposal == P else P),
        Prepare(instance, Ballot(1, OTHER)),
        Accept(instance, Ballot(1, OTHER), proposal),
        Commit(instance, proposal.id, None),
        Commit(instance, proposal.id, proposal),
    ]


def states(keep: int) -> dict[State, Key]:
    """Return all keys that such requests for two versions can lead to."""
    found: dict[State, Key] = {}
    waiting = [Key()]
    while waiting:
        key = waiting.pop()
        if view(key) not in found:
            found[view(key)] = key
            for request in (*at(0, P), *at(2, Q)):
                waiting.append(deepcopy(key))
                do(waiting[-1], request, keep)
    return found


@pytest.mark.parametrize("keep", [1, 2])
def test_the_usual_vote_is_what_the_algorithm_would_have_cast(keep: int) -> None:
    cast = 0
    known = states(keep)
    for key, ver, value, append in product(known.values(), VERSIONS, [b"v", None], [False, True]):
        accept = Accept(Instance("foo", ver), FAST, proposal_of(ME, value, 9), append)
        short, long = deepcopy(key), deepcopy(key)
        if short.vote(ver, (ME, 9, value, append, 0)):
            cast += 1
            assert long.answer(accept) == usual(to_array(accept, ME))
            assert view(short) == view(long)
        else:
            assert view(short) == view(key)
    assert cast > len(known)


@pytest.mark.parametrize("keep", [1, 2])
def test_a_replay_on_rows_of_any_later_moment_forgets_nothing(keep: int) -> None:
    """The journal is replayed on rows that may have been saved at any moment since it began."""
    rng = Random(keep)
    for _ in range(500):
        history = rng.choices([*at(0, P), *at(2, Q)], k=8)
        moments = [Key()]
        for request in history:
            moments.append(deepcopy(moments[-1]))
            do(moments[-1], request, keep)
        lost = deepcopy(moments[-1])
        for key in moments:
            for request in history:
                do(key, request, keep)
            assert key.top == lost.top
            assert key.floor >= lost.floor
            for ver in range(key.floor, len(VERSIONS)):
                before, after = lost.register(ver), key.register(ver)
                # A commit that came before the vote may be understood now.
                assert after == before or (after.chosen and not before.chosen)
