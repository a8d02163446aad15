"""An acceptor of one key, which answers frames as `paxoskv.acceptor` does, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from paxoskv.paxos.acceptor import Acceptor, Key
from paxoskv.paxos.messages import END, Ballot, Proposal, ProposalId, Reply
from paxoskv.paxos.requests import ACCEPT, FIND, Array, to_request, usual

Marks: TypeAlias = Sequence[Sequence[int]]
"""Numbers of frames whose proposals are all chosen, each with the indexes of the exceptions."""


class Cast(NamedTuple):
    """A vote that was cast. It stays so, whatever its acceptor votes for later."""

    ver: int
    ballot: Ballot
    proposal: Proposal


class Member:
    """An acceptor.

    Attributes:
        key: what it remembers of the key.
        heard: the requests of frames, by sender and number, until it is told what is chosen.
        cast: all votes that it has ever cast, which it does not remember.
    """

    def __init__(self, key: Key, keep: int) -> None:
        self.key = key
        self.heard: dict[tuple[bytes, int], Sequence[Array]] = {}
        self.cast: set[Cast] = set()
        self._acceptor = Acceptor(self, keep)  # type: ignore[arg-type]

    def get(self, _: str) -> Key:
        """Return the key, as the ``Keys`` of an acceptor do."""
        return self.key

    def note(self, name: str, key: Key) -> None:
        """Take note that the key has changed, as the ``Keys`` of an acceptor do."""

    def answer(
        self, sender: bytes, number: int, requests: Sequence[Array], chosen: Marks = ()
    ) -> dict[int, Reply]:
        """Answer a frame: with the replies that are not the usual ones, by index."""
        for earlier, *parted in chosen:
            for index, request in enumerate(self.heard.pop((sender, earlier), ())):
                if request[0] == ACCEPT and index not in parted:
                    _, _, ver, _, owner, serial, _, _ = request
                    id_ = ProposalId(owner or sender, serial)
                    self.key.commit(ver, id_, None, self._acceptor.keep)
        self.heard[sender, number] = requests
        replies = [self._reply(request, sender) for request in requests]
        return {index: reply for index, reply in enumerate(replies) if reply is not None}

    def _reply(self, request: Array, sender: bytes) -> Reply | None:
        """Answer a request; None: with its usual answer."""
        if request[0] == ACCEPT:
            _, _, ver, n, _, *first = request
            if n == 0 and self.key.vote(ver, (sender, *first, 0)):
                self._remember(ver)
                return None
        elif request[0] == FIND and request[2] == END and self.key.top <= request[3]:
            return None
        reply = self._acceptor.handle(to_request(request, sender))
        if request[0] == ACCEPT:
            self._remember(request[2])
        return None if reply == usual(request) else reply

    def _remember(self, ver: int) -> None:
        """Remember the vote for a version, if there is one."""
        voted = self.key.register(ver).voted
        if voted is not None:
            self.cast.add(Cast(ver, voted.ballot, voted.proposal))
