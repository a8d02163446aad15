"""Two proposers, three acceptors, and the messages in flight. Nothing happens except by a move.

    write-X  fast-X  read-X    start proposer X: with phase 1, at ballot 0, or without a value
    timeout-X                  X stops waiting, and begins phase 1 at a higher ballot
    XA  drop-XA  duplicate-XA  deliver, drop or duplicate the oldest message in flight from X to A;
                               XA2 is the second oldest
    crash-A  restart-A         for acceptors and proposers

Moves are in URLs that teachers keep, so their meaning must not change.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from paxoskv.errors import ProtocolError
from paxoskv.paxos.acceptor import BLANK
from paxoskv.paxos.ballots import Ballots
from paxoskv.paxos.messages import (
    Accept,
    Instance,
    Prepare,
    Promise,
    Proposal,
    ProposalId,
    Refusal,
    Reply,
    Vote,
    Voted,
)
from paxoskv.paxos.operation import Backoff, Done, Outcome
from paxoskv.paxos.proposer import Decision, Proposer

from . import sentences
from .rules import Broken

PROPOSERS: Final = "X", "Y"
ACCEPTORS: Final = "A", "B", "C"

_INSTANCE: Final = Instance("foo", 0)


@dataclass(eq=False)
class Message:
    """A request, or a reply to it. ``sent`` and ``arrived`` are indexes of steps."""

    sender: str
    receiver: str
    request: Prepare | Accept
    reply: Reply | None
    sent: int
    arrived: int | None = None
    dropped: bool = False

    @property
    def title(self) -> str:
        """How a sentence names it."""
        return sentences.title(self.sender, self.request, self.reply)


class Step(NamedTuple):
    """What a move did. ``node`` and ``kind`` are None if a message was dropped or duplicated."""

    sentence: str
    node: str | None = None
    kind: str | None = None


@dataclass
class ProposerNode:
    """X or Y: a :class:`Proposer`, with the state that a real client would keep beside it.

    Attributes:
        own: the proposal that the node wants to write.
        ballots: the source of its ballots.
        proposer: its latest write or read, or None before the start and after a crash.
        request: the request whose replies count, or None if no write or read is running.
        replies: the replies to that request, by acceptor.
        outcome: the latest outcome, or None before the start and after a crash.
    """

    own: Proposal
    ballots: Ballots
    proposer: Proposer | None = None
    request: Prepare | Accept | None = None
    replies: dict[str, Reply] = field(default_factory=dict)
    outcome: Outcome[Decision] | ProtocolError | None = None


class Network:
    """One instance of Paxos, with its history.

    Args:
        values: the value that each proposer wants to write.
        broken: the rule that is broken.

    Attributes:
        chosen: each chosen proposal, with the index of the step that made it so. No node sees this.
        learned: each proposer that has ever learned a result, with that result. A crash of the
            proposer does not remove it.
    """

    def __init__(self, values: Mapping[str, str], broken: Broken = Broken.NONE) -> None:
        self.broken = broken
        self.quorums = broken.quorums(len(ACCEPTORS))
        self.registers = dict.fromkeys(ACCEPTORS, BLANK)
        self.clients = {
            name: ProposerNode(
                Proposal(ProposalId(name.encode(), 1), values[name].encode()),
                Ballots(name.encode()),
            )
            for name in PROPOSERS
        }
        self.down: set[str] = set()
        self.messages: list[Message] = []
        self.steps: list[Step] = []
        self.chosen: dict[Proposal, int] = {}
        self.learned: set[tuple[str, Decision]] = set()
        self._voters: defaultdict[Vote, set[bytes]] = defaultdict(set)

    def in_flight(self) -> dict[str, Message]:
        """Return the messages in flight by their names in moves, oldest first."""
        named = {}
        counts: Counter[str] = Counter()
        for message in self.messages:
            if message.arrived is None and not message.dropped:
                route = message.sender + message.receiver
                counts[route] += 1
                named[route if counts[route] == 1 else f"{route}{counts[route]}"] = message
        return named

    def possible(self) -> list[str]:
        """Return the moves that can be made now."""
        moves = [verb + name for name in self.in_flight() for verb in ("", "drop-", "duplicate-")]
        for name, client in self.clients.items():
            if name not in self.down:
                verbs = ["timeout"] if client.request else ["write", "fast", "read"]
                moves += [f"{verb}-{name}" for verb in verbs]
        for name in (*PROPOSERS, *ACCEPTORS):
            moves.append(f"restart-{name}" if name in self.down else f"crash-{name}")
        return moves

    def play(self, move: str) -> bool:
        """Make a move if it is possible, and return whether it was."""
        if move not in self.possible():
            return False
        verb, _, name = move.rpartition("-")
        match verb:
            case "":
                step = self._deliver(self.in_flight()[name])
            case "drop":
                message = self.in_flight()[name]
                message.dropped = True
                step = Step(f"The network drops {message.title} to {message.receiver}.")
            case "duplicate":
                message = self.in_flight()[name]
                self.messages.append(replace(message))
                step = Step(f"The network duplicates {message.title} to {message.receiver}.")
            case "crash":
                step = self._crash(name)
            case "restart":
                self.down.remove(name)
                step = Step(sentences.restarted(name, self.registers.get(name)), name, "restart")
            case _:
                step = self._begin(name, verb)
        self.steps.append(step)
        return True

    def _begin(self, name: str, verb: str) -> Step:
        client = self.clients[name]
        if verb != "timeout":
            own = None if verb == "read" else client.own
            client.proposer = Proposer(
                _INSTANCE, own, self.quorums, client.ballots, fast=verb == "fast"
            )
        assert client.proposer is not None
        request = client.proposer.ask()
        assert isinstance(request, Prepare | Accept)
        was_refused = any(isinstance(reply, Refusal) for reply in client.replies.values())
        if verb == "timeout" and was_refused and isinstance(client.outcome, Backoff):
            verb = "retry"  # it was waiting for its backoff to end, not for a message
        self._follow(name, request)
        return Step(sentences.began(name, verb, client.own, request), name, "send")

    def _crash(self, name: str) -> Step:
        self.down.add(name)
        if client := self.clients.get(name):
            # A restarted client must not reuse a ballot (R5). A real one gets a new id for that.
            # X and Y keep their names, so they remember their ballots instead.
            self.clients[name] = ProposerNode(client.own, client.ballots)
        else:
            self.registers[name] = self.broken.after_crash(self.registers[name])
        return Step(sentences.crashed(name, bool(client), self.broken), name, "crash")

    def _deliver(self, message: Message) -> Step:
        message.arrived = len(self.steps)
        name = message.receiver
        if name in self.down:
            return Step(f"{name} is down, so {message.title} is lost.", name, "lost")
        if message.reply is None:
            return self._answer(name, message.sender, message.request)
        client = self.clients[name]
        if message.request is not client.request:
            return Step(f"{name} has moved on, and ignores {message.title}.", name, "receive")
        if message.sender in client.replies:
            sentence = f"{name} has a reply from {message.sender} already, and counts it only once."
            return Step(sentence, name, "receive")
        return self._receive(name, message.sender, message.reply)

    def _answer(self, name: str, proposer: str, request: Prepare | Accept) -> Step:
        """Let an acceptor answer a request, and record what its vote has chosen."""
        before = self.registers[name]
        self.registers[name], reply = self.broken.answer(before, request)
        self.messages.append(Message(name, proposer, request, reply, len(self.steps)))
        chooses = isinstance(reply, Voted) and self._count_vote(name)
        kind = {Voted: "vote", Promise: "promise"}.get(type(reply), "refusal")
        return Step(sentences.answered(name, before, request, reply, chooses), name, kind)

    def _count_vote(self, name: str) -> bool:
        """Count an acceptor's latest vote, and return whether it gets a new proposal chosen."""
        vote = self.registers[name].voted
        assert vote is not None
        self._voters[vote].add(name.encode())  # a vote counts even if it is replaced or forgotten
        votes = dict.fromkeys(self._voters[vote], vote)
        if vote.proposal in self.chosen or not self.quorums.chosen(votes):
            return False
        self.chosen[vote.proposal] = len(self.steps)
        return True

    def _receive(self, name: str, acceptor: str, reply: Reply) -> Step:
        """Give a reply to a proposer, and do what it says."""
        client = self.clients[name]
        assert client.proposer is not None
        assert client.request is not None
        client.replies[acceptor] = reply
        try:
            outcome = client.proposer.receive(acceptor.encode(), self.broken.as_read(reply))
        except ProtocolError as error:
            client.request, client.outcome = None, error
            return Step(f"{name} notices that a rule is broken, and stops: {error}.", name, "stop")
        sentence = sentences.received(
            name, client.request, client.replies, outcome, self.broken, self.quorums
        )
        return Step(sentence, name, "receive" if outcome is None else self._follow(name, outcome))

    def _follow(self, name: str, outcome: Outcome[Decision]) -> str:
        """Do what a proposer says, and return the kind of that event."""
        client = self.clients[name]
        client.outcome = outcome
        if isinstance(outcome, Backoff):
            return "backoff"  # until the learner lets it time out
        if isinstance(outcome, Done):
            client.request = None
            self.learned.add((name, outcome.result))
            return "done"
        assert isinstance(outcome, Prepare | Accept)
        client.request, client.replies = outcome, {}
        self.messages += [Message(name, each, outcome, None, len(self.steps)) for each in ACCEPTORS]
        return "send"
