"""The system of the model checker: acceptors, clients, and a network that may do anything.

A state is a tuple of small integers, which stand for larger objects. What follows from a state is
computed by the real code of `paxoskv.paxos`, only once, and then remembered.

- The network loses, repeats, delays and reorders frames. A frame may arrive at any acceptor at any
  time, any number of times, or never, and so may the answer.
- Which answers a client has heard makes no difference to others, until it sends something. So it
  hears them all at once, at the moment when they make it send a frame. What its calls may return is
  checked in every state.
- A frame is sent at the moment when it first arrives at an acceptor that it changes. Before that,
  nothing depends on it. The later it is sent, the more answers its client can have heard.
- An acceptor that crashes goes back to what is durable. An answer leaves only when what it rests on
  is durable (R1, which other tests check). So a crash looks like a frame that never arrived. A
  client that crashes takes no further step, which is always possible here.
- Members of the same lists are alike, unless the configuration names them. Of all states that
  differ only in their order, one is explored.

`plain` is the same system without these shortcuts.

A system that is ``in_step`` has a bound besides: all acceptors enter an epoch at the same moment,
the frames under way are lost then, and none of an earlier epoch is sent any more. No vote depends
on a later epoch. So this leaves out only Commits that cross epochs, frames that all turn away, and
calls that are answered in one epoch while the next has begun.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import combinations, permutations
from typing import Any, Final, NamedTuple, TypeAlias

from paxoskv.paxos.requests import ACCEPT
from tests.paxos.frames import KEY
from tests.paxos.moving import Epoch
from tests.paxos.rules import Violation, check_appends, check_result

from .acceptors import Acceptors, Answer
from .clients import GONE, Clients, Outcomes, notice
from .config import ACCEPTORS, Config, Frame, Kept

State: TypeAlias = tuple[int, ...]
"""The number of the frames that may still change an acceptor; a node for each acceptor; and the
state of each client."""

Step: TypeAlias = tuple[int, int, tuple[int, ...], int, int]
"""A client sends frames, and an acceptor takes one. The numbers are: the place of the client, or
``NOBODY``; its next state; the frames; the place of the acceptor, or ``NOBODY``; what it takes."""

Order: TypeAlias = tuple[int, ...]
"""Acceptors in a new order: number ``order[k]`` comes to the place k."""

Heard: TypeAlias = tuple[int, bool, frozenset[Answer]]
"""A frame to whose answers a client listens; whether it has changed the acceptor; and what that can
have answered."""

NOBODY: Final = -1
# What happens to a call that is left alone.
ALONE: Final = "receives", "waits no longer", "goes on", "enters", "begins again"
PATIENCE: Final = 200  # within so many such events, a call ends


class Node(NamedTuple):
    """An acceptor, and what it can have answered."""

    acceptor: int
    responded: tuple[Heard, ...]


class System:
    """What can happen next, and what must hold."""

    def __init__(self, config: Config) -> None:
        self.config = config
        epochs = config.epochs()
        self._n = len(config.all_members)
        self._quorums = [_least_quorums(epoch) for epoch in epochs]
        self.acceptors = Acceptors(config)
        self.clients = Clients(config, epochs, self.acceptors)
        blank, orders = self.acceptors.blank, permutations(range(self._n))
        self._alike = [order for order in orders if [blank[k] for k in order] == blank]
        self._nodes: Kept[Node] = Kept()
        self._sent: Kept[frozenset[int]] = Kept()
        self._alive: set[tuple[object, ...]] = set()  # what ends if nothing disturbs it
        self._arrive = cache(self._arrived)
        self._listen = cache(self._listened)
        self._replied = cache(self._answered)
        self._orders = cache(self._sorting)

    def initial(self) -> tuple[State, Order]:
        """Return the first state: only what the configuration says has happened."""
        config, frames = self.config, self.acceptors.frames
        nodes = [self._node(blank, ()) for blank in self.acceptors.blank]
        for slow_path, cast in ((None, config.cast), ((), config.known)):
            for ver, places in cast:
                for k in map(ACCEPTORS.index, places):
                    frame = before(ver)._replace(slow_path=slow_path)
                    nodes[k] = self._arrive(nodes[k], frames.number(frame))
        sent = frozenset([frames.number(each) for each in config.sent])
        return self._canonical(sent, nodes, self.clients.new())

    def split(self, state: State) -> tuple[frozenset[int], State, State]:
        """Return the frames that may still arrive, the nodes, and the clients of a state."""
        n = self._n
        return self._sent[state[0]], state[1 : n + 1], state[n + 1 :]

    def acceptors_of(self, nodes: Iterable[int]) -> State:
        """Return the states of the acceptors in these nodes."""
        return tuple([self._nodes[node].acceptor for node in nodes])

    # --- nodes ---------------------------------------------------------------------------

    def _node(self, acceptor: int, responded: Iterable[Heard]) -> int:
        """Return the number of a node, with the answers to frames that change nothing."""
        now = []
        for frame, took, replied in responded:
            after, answer = self.acceptors.take(acceptor, frame)
            more = self.acceptors.ways(answer, took) if after == acceptor else frozenset()
            now.append((frame, took, replied | more))
        return self._nodes.number(Node(acceptor, tuple(now)))

    def _arrived(self, node: int, taken: int) -> int:
        """Return the node after its acceptor has taken a frame that changes it."""
        acceptor, responded = self._nodes[node]
        after, answer = self.acceptors.take(acceptor, taken)
        now = []
        for frame, took, replied in responded:
            if frame == taken:
                now.append((frame, True, replied | self.acceptors.ways(answer, took)))
            else:
                now.append((frame, took, replied))
        return self._node(after, now)

    def _listened(self, node: int, frames: tuple[int, ...], new: tuple[int, ...]) -> int:
        """Return the node if clients listen to the answers to these frames from now on."""
        acceptor, responded = self._nodes[node]
        known = {each[0]: each for each in responded if each[0] not in new}
        now = [known.get(frame, (frame, False, frozenset())) for frame in frames]
        return self._node(acceptor, now)

    def _answered(self, client: int, node: int) -> tuple[tuple[int, frozenset[Answer]], ...]:
        """Return what an acceptor can have answered to the frames of a client."""
        rounds = self.clients.rounds(client)
        responded = self._nodes[node].responded
        return tuple([(frame, replied) for frame, _, replied in responded if frame in rounds])

    # --- what can happen -------------------------------------------------------------------

    def outcomes(self, client: int, nodes: State) -> Outcomes:
        """Return what a client may do next."""
        replied = tuple([self._replied(client, node) for node in nodes])
        acceptors = self.acceptors_of(nodes)
        found = self.acceptors.found(acceptors) if self.clients[client].new else 0
        return self.clients.outcomes(client, replied, found, self.acceptors.epoch(acceptors))

    def steps(self, state: State) -> Iterator[Step]:
        """Yield what can happen next."""
        sent, nodes, clients = self.split(state)
        acceptors = self.acceptors_of(nodes)
        for k, acceptor in enumerate(acceptors):
            for frame in sent:
                if self.acceptors.changes(acceptor, frame)[0]:
                    yield NOBODY, 0, (), k, frame
        for at, client in enumerate(clients):
            if client == GONE:
                continue
            for after, frames in self.outcomes(client, nodes).moves:
                if self._turns(nodes, frames):
                    yield at, after, frames, NOBODY, 0
                    continue
                changing = [
                    (k, frame)
                    for k, acceptor in enumerate(acceptors)
                    for frame in frames
                    if self.acceptors.changes(acceptor, frame)[0]
                ]
                for k, frame in changing:
                    yield at, after, frames, k, frame
                asked = sum([self.acceptors.asks(a, frame) for a in acceptors for frame in frames])
                if len(changing) < asked:
                    # The client may hear an answer before any acceptor changes.
                    yield at, after, frames, NOBODY, 0

    def _turns(self, nodes: State, frames: tuple[int, ...]) -> int:
        """Return the epoch that all acceptors enter when these frames are sent, or 0."""
        epoch = self.acceptors.frames[frames[-1]].epoch if self.config.in_step else 0
        return epoch if epoch and epoch > self.acceptors.epoch(self.acceptors_of(nodes)) else 0

    def _turned(self, nodes: State, epoch: int) -> list[int]:
        """Return the nodes after all acceptors have entered an epoch."""
        found = self.acceptors.found(self.acceptors_of(nodes))
        frame = self.acceptors.frames.number(notice(epoch))
        entered = [self._nodes[self._arrive(node, frame)] for node in nodes]
        return [
            self._node(self.acceptors.summed_up(each, found), responded)
            for each, responded in entered
        ]

    def after(self, state: State, step: Step) -> tuple[State, Order]:
        """Return the state after a step, and the new order of the acceptors."""
        sent, now, clients = self.split(state)
        nodes = [*now]
        at, client, frames, k, taken = step
        if at != NOBODY:
            clients = (*clients[:at], client, *clients[at + 1 :])
            if epoch := self._turns(now, frames):
                nodes, sent = self._turned(now, epoch), frozenset()
            sent |= {*frames}
            rounds = [frame for each in clients for frame in self.clients.rounds(each)]
            listened = tuple(sorted(rounds))
            nodes = [self._listen(node, listened, frames) for node in nodes]
        if k != NOBODY:
            nodes[k] = self._arrive(nodes[k], taken)
        return self._canonical(sent, nodes, clients)

    def _canonical(
        self, sent: frozenset[int], nodes: Sequence[int], clients: Sequence[int]
    ) -> tuple[State, Order]:
        """Return one state for all that differ only in the order of acceptors, and that order."""
        acceptors = {*self.acceptors_of(nodes)}
        changes = self.acceptors.changes
        left = frozenset([frame for frame in sent if any(changes(a, frame)[1] for a in acceptors)])
        renamed, order = min(
            [
                (tuple([self.clients.renamed(client, order) for client in clients]), order)
                for order in self._orders(tuple(nodes))
            ]
        )
        return (self._sent.number(left), *[nodes[k] for k in order], *renamed), order

    def _sorting(self, nodes: State) -> list[Order]:
        """Return all orders that sort the nodes among the members of the same lists."""
        ordered = min([nodes[k] for k in order] for order in self._alike)
        return [order for order in self._alike if [nodes[k] for k in order] == ordered]

    # --- what must hold --------------------------------------------------------------------

    def check(self, state: State) -> bool:
        """Check a state, and return whether all calls may have returned.

        Raises:
            Violation, AssertionError, ProtocolError: a rule is broken; or a call never returns,
                though a quorum answers it and nobody disturbs it.
        """
        _, nodes, clients = self.split(state)
        acceptors = self.acceptors_of(nodes)
        found = self.acceptors.chosen[self.acceptors.found(acceptors)]
        epoch = self.acceptors.epoch(acceptors)
        over = True
        for client in clients:
            if client == GONE:
                continue
            live = self.clients[client]
            returned = self.outcomes(client, nodes).returned
            for user, events in returned.items():
                self.clients.trying = client, events
                check_result(self.clients.users[user], found)
            self.clients.trying = None
            if live.me in self.clients.voters:  # its writes never use ballot 0
                check_appends(live.users, found)
            over = over and not live.new and len(returned) >= len(live.users)
            if live.me != self.config.mover:  # which needs those that it has begun with
                for quorum in self._quorums[epoch]:
                    self._leave_alone(client, {k: acceptors[k] for k in quorum}, epoch)
        return over

    def _leave_alone(self, client: int, acceptors: dict[int, int], epoch: int) -> None:
        """Let these acceptors answer a client, and nothing else happen, until its calls return.

        Raises:
            Violation: they do not.
        """
        passed: list[tuple[object, ...]] = []
        for _ in range(PATIENCE):
            here = client, epoch, *acceptors.items()
            if here in self._alive or client == GONE or not self.clients[client].users:
                self._alive.update(passed)
                return
            passed.append(here)
            client = self._go_on(client, acceptors, epoch)
        raise Violation("a call never ends, though nobody disturbs it")

    def _go_on(self, client: int, acceptors: dict[int, int], epoch: int) -> int:
        """Let the next thing happen to a client that hears only from these acceptors."""
        replied: list[Any] = [()] * self._n
        for k in acceptors:
            for frame in self.clients.rounds(client):
                acceptors[k], answer = self.acceptors.take(acceptors[k], frame)
                replied[k] += ((frame, self.acceptors.ways(answer, took=True)),)
        for event in self.clients.events(client, replied, found=0, epoch=epoch):
            after = self.clients.effect(client, event).client if event[0] in ALONE else client
            if after != client:
                return after
        raise Violation("a call waits, though a quorum has answered it")


def _least_quorums(epoch: Epoch) -> list[list[int]]:
    """Return the places of those who are a majority of each list, and can spare nobody."""
    old, new = [[*combinations(each, len(each) // 2 + 1)] for each in (epoch.old, epoch.new)]
    quorums = {frozenset(one + other) for one in old for other in new}
    least = [each for each in quorums if not any(other < each for other in quorums)]
    return sorted([sorted(map(ACCEPTORS.index, each)) for each in least])


def before(ver: int) -> Frame:
    """Return what was proposed for a version before, at a ballot below those of all clients."""
    who = bytes([ver + 1])
    return Frame(who * 16, ((ACCEPT, KEY, ver, 1, None, 1, who, False),))
