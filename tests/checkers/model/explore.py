"""Explores the states of a system breadth first, so that a violation has the shortest story."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.wire.codec import to_request

from .clients import Event
from .config import ACCEPTORS, WRONG, Config, Frame
from .system import NOBODY, State, Step, System

CLIENTS: Final = {b"\x10": "X", b"\x20": "Y", b"\x30": "Z"}
PROGRESS: Final = 100_000
"""After how many more states ``tell`` is called."""


@dataclass
class Explored:
    """The result of an exploration.

    Attributes:
        states: how many states were seen. States that differ only in the order of the acceptors
            count as one.
        ended: in how many of them all calls had returned, or could return at once.
        refused: how many different steps of clients heard that an early Accept was refused.
        named: who a reply has told some call to be the winner of its version: "own" or "rival".
        pair_votes: how many different steps of acceptors cast a vote at a pair ballot.
        seconds: how long it took.
        complete: whether all states were seen.
        violation: what is wrong, and how it came about; or None.
    """

    states: int
    ended: int
    refused: int
    named: set[str]
    pair_votes: int
    seconds: float
    complete: bool
    violation: str | None


def explore(
    config: Config, *, most: int = 1_000_000_000, tell: Callable[[int], None] = lambda _: None
) -> Explored:
    """Explore the states of a system, and check each.

    Args:
        config: the system.
        most: how many states to see at most.
        tell: called now and then with the number of states that were seen.
    """
    system = System(config)
    began = time.monotonic()
    state, _ = system.initial()
    came_from: dict[State, State | None] = {state: None}
    waiting = deque([state])
    ended = 0
    violation = None
    try:
        while waiting and len(came_from) < most:
            state = waiting.popleft()
            ended += system.check(state)
            for step in system.steps(state):
                after, _ = system.after(state, step)
                if after not in came_from:
                    came_from[after] = state
                    waiting.append(after)
                    if len(came_from) % PROGRESS == 0:
                        tell(len(came_from))
    except WRONG as error:
        lines = [f"{type(error).__name__}: {error}", *_story(system, came_from, state)]
        violation = "\n".join(lines) + "\n"
    took = time.monotonic() - began
    complete = violation is None and not waiting
    refused, named = system.clients.refused, system.clients.named
    pair_votes = system.acceptors.pair_votes
    return Explored(len(came_from), ended, refused, named, pair_votes, took, complete, violation)


def _story(system: System, came_from: Mapping[State, State | None], last: State) -> Iterator[str]:
    """Tell the shortest way to a state, and what its clients may hear there.

    The acceptors keep their names, though a state may have them in another order than the one
    before.
    """
    path = [last]
    while (earlier := came_from[path[-1]]) is not None:
        path.append(earlier)
    state, order = system.initial()
    names = [ACCEPTORS[k] for k in order]
    for following in path[-2::-1]:
        step = next(
            step for step in system.steps(state) if system.after(state, step)[0] == following
        )
        yield from _lines(system, state, step, names)
        state, order = system.after(state, step)
        names = [names[k] for k in order]
    if system.clients.trying is not None:
        client, events = system.clients.trying
        yield from _received(system, "XYZ"[system.split(last)[2].index(client)], events, names)


def _lines(system: System, state: State, step: Step, names: list[str]) -> Iterator[str]:
    """Tell what happens in a step."""
    at, after, frames, k, taken = step
    if at != NOBODY:
        _, nodes, clients = system.split(state)
        events = system.outcomes(clients[at], nodes).moves[after, frames]
        yield from _received(system, "XYZ"[at], events, names)
        for frame in frames:
            yield f"{'XYZ'[at]} sends: {_frame(system.acceptors.frames[frame])}"
    if k != NOBODY:
        yield f"{names[k]} takes: {_frame(system.acceptors.frames[taken])}"


def _received(
    system: System, client: str, events: tuple[Event, ...], names: list[str]
) -> Iterator[str]:
    """Tell what happens to a client."""
    for name, _, k, (answer, again) in events:
        if name == "receives":
            replies = system.acceptors.replies[answer].items()
            text = ", ".join([f"{index}: {_text(reply)}" for index, reply in replies])
            yield f"{client} receives {names[k]}{' again' if again else ''}: {text or 'as usual'}"
        elif name == "enters":
            yield f"{client} enters epoch {k}"
        elif name == "begins again":
            missed = "".join([who for bit, who in enumerate(names) if k >> bit & 1])
            yield f"{client} begins again; the frame was missed by {missed or 'nobody'}"
        else:
            yield f"{client} {name}"


def _frame(frame: Frame) -> str:
    requests = ", ".join([_text(to_request(each, frame.sender)) for each in frame.requests])
    if frame.epoch:
        requests = f"{requests or 'a notice'} in epoch {frame.epoch}"
    if frame.slow_path is None:
        return requests
    return f"chosen, except {list(frame.slow_path)}: {requests}"


def _text(thing: Any) -> str:
    """Return a message, or a part of one, as text for people."""
    if isinstance(thing, bytes):  # an id or a value: the first byte says whose it is
        return CLIENTS.get(thing[:1], str(thing[:1]))
    if hasattr(thing, "_fields"):
        return f"{type(thing).__name__}({', '.join([_text(each) for each in thing])})"
    return str(thing)
