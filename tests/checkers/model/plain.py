"""The system without any shortcut, to check those of `system` where there is little to explore.

Here, a frame is delivered, lost, repeated and answered in steps of its own, the acceptors have
names, and every frame that was sent is remembered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

from .acceptors import Answer
from .clients import GONE
from .system import State, System

Reached: TypeAlias = tuple[set[State], dict[tuple[object, ...], int]]
"""What can be reached. First: the states of all acceptors, sorted. Second: what each call returns,
with what is chosen then, and the highest ``before`` of the call with which that can happen."""


class _Plain(NamedTuple):
    """A state.

    Attributes:
        acceptors: the state of each acceptor.
        clients: the state of each client.
        sent: all frames that were ever sent.
        replied: the answers under way, each with its acceptor and its frame.
        took: the acceptors that have taken a frame, each with the frame.
    """

    acceptors: State
    clients: State
    sent: frozenset[int]
    replied: frozenset[tuple[int, int, Answer]] = frozenset()
    took: frozenset[tuple[int, int]] = frozenset()


def plain(system: System) -> Reached:
    """Return all that can be reached without shortcuts."""
    sent, nodes, clients = system.split(system.initial()[0])
    start = _Plain(system.acceptors_of(nodes), clients, sent)
    results: dict[tuple[object, ...], int] = {}
    seen = {start}
    waiting = [start]
    while waiting:
        for state in _steps(system, waiting.pop(), results):
            if state not in seen:
                seen.add(state)
                waiting.append(state)
    return {tuple(sorted(state.acceptors)) for state in seen}, results


def _steps(
    system: System, state: _Plain, results: dict[tuple[object, ...], int]
) -> Iterator[_Plain]:
    acceptors, clients, sent, replied, took = state
    open_ = {frame for client in clients for frame in system.clients.rounds(client)}
    for frame in sent:
        for k, acceptor in enumerate(acceptors):
            after, answer = system.acceptors.take(acceptor, frame)
            ways = system.acceptors.ways(answer, (k, frame) in took)
            yield state._replace(
                acceptors=(*acceptors[:k], after, *acceptors[k + 1 :]),
                replied=replied | {(k, frame, way) for way in ways if frame in open_},
                took=took | {(k, frame)} if frame in open_ else took,
            )
    found = system.acceptors.found(acceptors)
    epoch = system.acceptors.epoch(acceptors)
    receives = [
        tuple(
            (frame, frozenset([each[2] for each in replied if each[:2] == (k, frame)]))
            for frame in open_
        )
        for k in range(len(acceptors))
    ]
    for at, client in enumerate(clients):
        for event in (
            system.clients.events(client, receives, found, epoch) if client != GONE else ()
        ):
            after, frames, returned = system.clients.effect(client, event)
            note(system, returned, found, results)
            if system.clients.may(after):
                yield _Plain(
                    acceptors,
                    (*clients[:at], after, *clients[at + 1 :]),
                    sent | {*frames},
                    frozenset([each for each in replied if each[1] not in frames]),
                    frozenset([each for each in took if each[1] not in frames]),
                )


def note(
    system: System, returned: Iterable[int], found: int, results: dict[tuple[object, ...], int]
) -> None:
    """Take note of what calls return."""
    for number in returned:
        user = system.clients.users[number]
        key = user.tag, user.result, frozenset(system.acceptors.chosen[found].items())
        results[key] = max(user.before, results.get(key, 0))


def quick(system: System) -> Reached:
    """Return all that can be reached with the shortcuts."""
    first, _ = system.initial()
    results: dict[tuple[object, ...], int] = {}
    seen = {first}
    waiting = [first]
    while waiting:
        state = waiting.pop()
        _, nodes, clients = system.split(state)
        found = system.acceptors.found(system.acceptors_of(nodes))
        for client in clients:
            if client != GONE:
                note(system, system.outcomes(client, nodes).returned, found, results)
        for step in system.steps(state):
            after, _ = system.after(state, step)
            if after not in seen:
                seen.add(after)
                waiting.append(after)
    return {tuple(sorted(system.acceptors_of(system.split(state)[1]))) for state in seen}, results
