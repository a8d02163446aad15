"""The observer, which hears all that is sent, and reports what must never happen.

It uses only Lamport's definition: a proposal is chosen once a quorum has voted for it at one
ballot. A vote counts from the time when its acceptor tells of it. What an acceptor has told, it
must still know after each start (rule R1).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import count
from typing import NamedTuple

import trio

from paxoskv.errors import PaxosKVError, ProtocolError
from paxoskv.paxos.messages import (
    FAST,
    NO_TOP,
    Accept,
    Ballot,
    Chosen,
    Commit,
    Compacted,
    Found,
    Instance,
    Page,
    Prepare,
    Promise,
    Proposal,
    ProposalId,
    Read,
    Refusal,
    Reply,
    Report,
    Request,
    Sight,
    Told,
    Vote,
    Voted,
)
from paxoskv.paxos.requests import usual
from paxoskv.wire.frames import FrameBuffer, open_replies, open_requests
from paxoskv.wire.greeting import decode_hello
from paxoskv.wire.messages import read_request

from .machines import Machine
from .network import PORTS, Stream

ONE_VERSION = Prepare | Accept | Read
"""The requests about one version that show what an acceptor knows of it."""


class Decided(NamedTuple):
    """What is chosen for an instance, and since when.

    Attributes:
        order: since when, as a number from the counter for all events of the run.
        time: since when, in seconds.
    """

    instance: Instance
    proposal: Proposal
    order: int
    time: float


class _Word(NamedTuple):
    """What an acceptor has told about an instance: its promise, and its vote or what is chosen."""

    promised: Ballot = FAST
    sight: Sight | None = None


class Observer:
    """Hears what is sent, and knows what is chosen.

    Args:
        n: how many acceptors the cluster has.
        machines: the machines of the acceptors, by their names.
        note: writes to the trace what was chosen, and what is wrong.

    Attributes:
        order: the counter for all events of the run.
        chosen: what is chosen, by its instance.
        violations: for people, what must not have happened.
        alarm: is set at the first violation.
    """

    def __init__(
        self, n: int, machines: Mapping[str, Machine], note: Callable[[str, str, object], None]
    ) -> None:
        self.order = count()
        self.chosen: dict[Instance, Decided] = {}
        self.violations: list[str] = []
        self.alarm = trio.Event()
        self._machines = machines
        self._quorum = n // 2 + 1
        self._fast_quorum = -(-3 * n // 4)
        self._note = note
        self._buffers: dict[Stream, FrameBuffer] = defaultdict(FrameBuffer)  # of what they send
        self._clients: dict[Stream, bytes] = {}  # the ids of those that have greeted
        self._frames: dict[tuple[bytes, int], bytes] = {}  # by client and number
        self._asked: dict[tuple[bytes, int], list[tuple[Request, Reply | None]]] = {}
        self._parts: dict[tuple[Stream, int], dict[int, Reply]] = defaultdict(dict)
        self._proposed: dict[tuple[Instance, Ballot], Proposal] = {}
        self._voters: dict[tuple[Instance, Ballot, Proposal], set[str]] = defaultdict(set)
        self._told: dict[str, dict[Instance, _Word]] = defaultdict(dict)
        self._tops: dict[tuple[str, str], int] = {}  # by acceptor and key
        self._floors: dict[tuple[str, str], int] = {}
        self._opened: dict[str, int] = {}  # how often the disks were, when last looked at

    def hear(self, end: Stream, data: bytes) -> None:
        """Take note of what an end of a connection sends."""
        for payload in self._buffers[end].feed(data):
            if end.port < PORTS:
                self._hear_acceptor(end, payload)
            elif end in self._clients:
                with suppress(ProtocolError):  # the acceptor will say so
                    self._hear_client(self._clients[end], payload)
            else:
                self._clients[end] = decode_hello(payload)

    def _hear_client(self, client: bytes, payload: bytes) -> None:
        _, number, arrays, chosen = open_requests(payload)
        if (client, number) in self._asked:
            if self._frames[client, number] != payload:
                self._violated(f"two frames of one client have the number {number}")
            return  # it is sent again
        self._frames[client, number] = payload
        pairs = [(read_request(each, client), usual(each)) for each in arrays]
        self._asked[client, number] = pairs
        for request, _ in pairs:
            if isinstance(request, Accept) and request.ballot != FAST:
                instance, ballot, proposal, _ = request
                other = self._proposed.setdefault((instance, ballot), proposal)
                if other != proposal:
                    self._violated(f"{other} and {proposal} share {ballot}", instance)
            elif isinstance(request, Commit):
                self._believe("a client", request.instance, request.id)
        for earlier, *parted in chosen:
            for index, (request, _) in enumerate(self._asked[client, earlier]):
                if isinstance(request, Accept) and index not in parted:
                    self._believe("a client", request.instance, request.proposal.id)

    def _hear_acceptor(self, end: Stream, payload: bytes) -> None:
        try:
            number, replies, more = open_replies(payload)
        except PaxosKVError:
            return  # it greets, or says why it cannot serve
        self._parts[end, number].update(replies)
        if more:
            return
        replies = self._parts.pop((end, number))
        machine, client = self._machines[end.host], self._clients[end.incoming.source]
        if self._opened[end.host] != machine.disk.opened:  # after a failure
            self.check_memory(machine)
        for index, (request, expected) in enumerate(self._asked[client, number]):
            reply = replies.get(index, expected)
            if reply is not None:
                self._learn(end.host, request, reply)

    def _learn(self, who: str, request: Request, reply: Reply) -> None:
        for instance, sight in _sights(request, reply):
            if isinstance(sight, Proposal):
                self._believe(who, instance, sight.id)
            else:
                self._count(who, instance, sight)
            if not isinstance(reply, Told):  # that need not be on its disk
                self._keep(who, instance, sight=sight)
        if isinstance(reply, Promise | Voted | Refusal):
            assert isinstance(request, Prepare | Accept)
            ballot = reply.promised if isinstance(reply, Refusal) else request.ballot
            self._keep(who, request.instance, promised=ballot)
        if isinstance(request, ONE_VERSION):
            key, ver = request.instance
            top = getattr(reply, "top", NO_TOP)
            self._tops[who, key] = max(self._tops.get((who, key), NO_TOP), top)
            if isinstance(reply, Compacted):
                self._floors[who, key] = max(self._floors.get((who, key), 0), ver + 1)

    def _keep(
        self, who: str, instance: Instance, promised: Ballot = FAST, sight: Sight | None = None
    ) -> None:
        """Remember the highest promise and the latest vote that an acceptor has told."""
        before = self._told[who].get(instance, _Word())
        latest = max(before.sight, sight, key=_rank)
        self._told[who][instance] = _Word(max(before.promised, promised), latest)

    def _count(self, who: str, instance: Instance, vote: Vote) -> None:
        voters = self._voters[instance, vote.ballot, vote.proposal]
        voters.add(who)
        if len(voters) < (self._fast_quorum if vote.ballot == FAST else self._quorum):
            return
        chosen = self.chosen.get(instance)
        if chosen is None:
            self.chosen[instance] = Decided(
                instance, vote.proposal, next(self.order), trio.current_time()
            )
            self._note("observer", "sees chosen", f"{instance} {vote}")
        elif chosen.proposal != vote.proposal:
            self._violated(f"{vote} is chosen as well", instance)

    def _believe(self, who: str, instance: Instance, id_: ProposalId) -> None:
        chosen = self.chosen.get(instance)
        if chosen is None or chosen.proposal.id != id_:
            self._violated(f"{who} believes that {id_} is chosen", instance)

    def _violated(self, what: str, instance: Instance | None = None) -> None:
        text = what
        if instance is not None:
            text += f" for {instance}; chosen is {self.chosen.get(instance)}"
        self.violations.append(text)
        self._note("observer", "sees a violation", text)
        self.alarm.set()

    def check_spread(self, machine: Machine) -> None:
        """Check that an acceptor knows the latest version of each key."""
        latest = dict(sorted(self.chosen))
        for key, ver in latest.items():
            if machine.host.known(key) < ver:
                self._violated(f"{machine.name} has not heard", Instance(key, ver))

    def check_memory(self, machine: Machine) -> None:
        """Check that an acceptor still knows all that it has ever told."""
        self._opened[machine.name] = machine.disk.opened
        keys = machine.host.acceptor.keys
        for instance, (promised, sight) in self._told[machine.name].items():
            key = keys.get(instance.key)
            if instance.ver < key.floor:
                continue
            now = key.register(instance.ver)
            if (
                (now.chosen is None and now.promised < promised)
                or _rank(now.sight) < _rank(sight)
                or (_rank(now.sight) == _rank(sight) and now.sight != sight)
            ):
                told = f"it had promised {promised}, and shown {sight}"
                self._violated(f"{machine.name} has only {now}, but {told}", instance)
        for (who, name), top in self._tops.items():
            if who == machine.name:
                key, floor = keys.get(name), self._floors.get((who, name), 0)
                if key.top < top or key.floor < floor:
                    told = f"{who} had told of version {top}, and dropped those below {floor}"
                    self._violated(told, Instance(name, key.top))


def _rank(sight: Sight | None) -> tuple[int, Ballot]:
    """Return a number that only grows, however often an acceptor votes."""
    if sight is None:
        return 0, FAST
    return (1, sight.ballot) if isinstance(sight, Vote) else (2, FAST)


def _sights(request: Request, reply: Reply) -> Iterator[tuple[Instance, Sight]]:
    """Yield the votes, and what is known to be chosen, that a reply shows."""
    match reply:
        case Voted():
            assert isinstance(request, Accept)
            yield request.instance, Vote(request.ballot, request.proposal, request.append)
        case Promise(voted) | Report(voted) | Refusal(_, voted) if voted is not None:
            assert isinstance(request, ONE_VERSION)
            yield request.instance, voted
        case Chosen(proposal):
            assert isinstance(request, ONE_VERSION)
            yield request.instance, proposal
        case Compacted(ver, sight) | Found(ver, sight) | Told(ver, sight) if sight is not None:
            key = request.instance.key if isinstance(request, ONE_VERSION) else request.key
            yield Instance(key, ver), sight
        case Page(items):
            for key, ver, sight in items:
                yield Instance(key, ver), sight
