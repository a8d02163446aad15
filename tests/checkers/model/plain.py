"""The world without any shortcut, to check those of `world` where there is little to explore.

Here, a frame is delivered, lost, repeated and answered in steps of its own, the acceptors have
names, and every frame that was sent is remembered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

from .acceptors import Answer
from .clients import GONE
from .world import State, World

Reached: TypeAlias = tuple[set[State], dict[tuple[object, ...], int]]
"""What can be reached. First: the states of all acceptors, sorted. Second: what each call returns,
with what is chosen then, and the highest ``before`` of the call with which that can happen."""


class _Plain(NamedTuple):
    """A state.

    Attributes:
        acceptors: the state of each acceptor.
        clients: the state of each client.
        sent: all frames that were ever sent.
        told: the answers under way, each with its acceptor and its frame.
        took: the acceptors that have taken a frame, each with the frame.
    """

    acceptors: State
    clients: State
    sent: frozenset[int]
    told: frozenset[tuple[int, int, Answer]] = frozenset()
    took: frozenset[tuple[int, int]] = frozenset()


def plain(world: World) -> Reached:
    """Return all that can be reached without shortcuts."""
    sent, nodes, clients = world.split(world.initial()[0])
    start = _Plain(world.acceptors_of(nodes), clients, sent)
    results: dict[tuple[object, ...], int] = {}
    seen = {start}
    waiting = [start]
    while waiting:
        for state in _steps(world, waiting.pop(), results):
            if state not in seen:
                seen.add(state)
                waiting.append(state)
    return {tuple(sorted(state.acceptors)) for state in seen}, results


def _steps(world: World, state: _Plain, results: dict[tuple[object, ...], int]) -> Iterator[_Plain]:
    acceptors, clients, sent, told, took = state
    open_ = {frame for client in clients for frame in world.clients.rounds(client)}
    for frame in sent:
        for k, acceptor in enumerate(acceptors):
            after, answer = world.acceptors.take(acceptor, frame)
            ways = world.acceptors.ways(answer, (k, frame) in took)
            yield state._replace(
                acceptors=(*acceptors[:k], after, *acceptors[k + 1 :]),
                told=told | {(k, frame, way) for way in ways if frame in open_},
                took=took | {(k, frame)} if frame in open_ else took,
            )
    found = world.acceptors.found(acceptors)
    epoch = world.acceptors.epoch(acceptors)
    hears = [
        tuple([(frame, frozenset([way])) for place, frame, way in told if place == k])
        for k in range(len(acceptors))
    ]
    for at, client in enumerate(clients):
        for event in world.clients.events(client, hears, found, epoch) if client != GONE else ():
            after, frames, returned = world.clients.effect(client, event)
            note(world, returned, found, results)
            if world.clients.may(after):
                yield _Plain(
                    acceptors,
                    (*clients[:at], after, *clients[at + 1 :]),
                    sent | {*frames},
                    frozenset([each for each in told if each[1] not in frames]),
                    frozenset([each for each in took if each[1] not in frames]),
                )


def note(
    world: World, returned: Iterable[int], found: int, results: dict[tuple[object, ...], int]
) -> None:
    """Take note of what calls return."""
    for number in returned:
        user = world.clients.users[number]
        key = user.tag, user.result, frozenset(world.acceptors.chosen[found].items())
        results[key] = max(user.before, results.get(key, 0))


def quick(world: World) -> Reached:
    """Return all that can be reached with the shortcuts."""
    first, _ = world.initial()
    results: dict[tuple[object, ...], int] = {}
    seen = {first}
    waiting = [first]
    while waiting:
        state = waiting.pop()
        _, nodes, clients = world.split(state)
        found = world.acceptors.found(world.acceptors_of(nodes))
        for client in clients:
            if client != GONE:
                note(world, world.outcomes(client, nodes).returned, found, results)
        for step in world.steps(state):
            after, _ = world.after(state, step)
            if after not in seen:
                seen.add(after)
                waiting.append(after)
    return {tuple(sorted(world.acceptors_of(world.split(state)[1]))) for state in seen}, results
