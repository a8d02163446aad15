"""Compares two runs: a learner's with a lesson's, and one with a broken rule with one without.

A lesson delivers X's Prepare to A, and then to B. A learner who delivers it to B first has done
nothing wrong, and should stay in the lesson. But a learner who delivers X's Accept to B before Y's
Prepare may change B's answer, and then the lesson's text is false. No table says which moves
commute. Instead, :func:`follow` makes the lesson's remaining moves after the learner's, and checks
that they lead to the lesson's own states.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

from .lessons import Lesson
from .network import Network
from .rules import Broken


class LessonPath(NamedTuple):
    """A lesson, in the order in which a learner has begun it.

    Attributes:
        followed: how many of the learner's moves keep to the lesson.
        schedule: those moves, and then the rest of the lesson.
        ends: the positions in ``schedule`` at which a part of the lesson ends. If the learner has
            mixed the moves of two parts, the end of the first is missing.
        part: how many parts the followed moves complete.
    """

    followed: int
    schedule: list[str]
    ends: list[int]
    part: int


def follow(
    lesson: Lesson, moves: Sequence[str], values: Mapping[str, str], broken: Broken
) -> LessonPath:
    """Return how far a learner's moves keep to a lesson, in any order that changes no state.

    All of ``moves`` must be possible.
    """
    network = Network(values, broken)
    events, states = [], {0: _state(network)}
    for move in lesson.moves:
        events.append(_events(network)[move])
        network.play(move)
        if len(events) in lesson.texts:
            states[len(events)] = _state(network)

    made: list[int] = []  # for each of the learner's moves, its index in the lesson
    network = Network(values, broken)
    for move in moves:
        event = _events(network)[move]
        index = next((i for i, each in enumerate(events) if each == event and i not in made), None)
        if index is None:
            break
        made.append(index)
        network.play(move)

    # Take back the learner's moves, the last first, until the rest of the lesson can follow them.
    # That succeeds at the latest when none is left, because the order is then the lesson's own.
    while True:
        order = [*made, *(index for index in range(len(events)) if index not in made)]
        ends = [end for end in lesson.texts if all(index < end for index in order[:end])]
        expected = {end: states[end] for end in ends}
        schedule = _replay(Network(values, broken), [events[index] for index in order], expected)
        if schedule is not None:
            part = sum({*range(end)} <= {*made} for end in lesson.texts) - 1
            return LessonPath(len(made), schedule, ends, part)
        made.pop()


def first_difference(
    moves: Sequence[str], values: Mapping[str, str], broken: Broken
) -> tuple[int, str] | None:
    """Return the first move that a broken rule changes: its index, and its sentence if broken."""
    intact, other = Network(values), Network(values, broken)
    for index, move in enumerate(moves):
        if not (intact.play(move) and other.play(move)):
            break
        # A sentence alone may differ without any effect, as in "1 of 2 votes" and "1 of 3 votes".
        if intact.steps[-1] != other.steps[-1] and _state(intact) != _state(other):
            return index, other.steps[-1].sentence
    return None


def _replay(
    network: Network, events: Sequence[Hashable], expected: Mapping[int, object]
) -> list[str] | None:
    """Return the moves of these events, or None if one is impossible or a state is unexpected."""
    moves = []
    for event in events:
        move = next((name for name, each in _events(network).items() if each == event), None)
        if move is None:
            return None
        network.play(move)
        moves.append(move)
        if len(moves) in expected and _state(network) != expected[len(moves)]:
            return None
    return moves


def _events(network: Network) -> dict[str, Hashable]:
    """Return what each possible move does, since ``XA`` may deliver a Prepare or an Accept."""
    in_flight = network.in_flight()
    events: dict[str, Hashable] = {}
    for move in network.possible():
        verb, _, name = move.rpartition("-")
        message = in_flight.get(name)
        events[move] = (
            (verb, message.sender, message.receiver, message.request) if message else move
        )
    return events


def _state(network: Network) -> object:
    """Return all that a lesson's text may speak of, but not the order in which it came about."""
    return (
        dict(network.registers),
        {name: client.outcome for name, client in network.clients.items()},
        Counter(
            (each.sender, each.receiver, each.request, each.reply) for each in network.messages
        ),
        {*network.chosen},
    )
