"""How an acceptor answers the frames of its clients, without I/O.

Most requests have their usual answer, and that is found by a short test. Everything else goes
through the pure algorithm (`paxoskv.paxos.acceptor`), which would have said the same.

What a frame changes goes to the journal as the frame itself. A *replay* after a restart answers the
same frames again, in the same order, each in its epoch. What was refused is refused again, for
the reasons never go away. What was done is done again, unless the rows have it already.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, Final, NamedTuple

import cbor2

from ..errors import PaxosKVError, ProtocolError
from ..identity import Epoch
from ..leases import LEASED
from ..limits import (
    MAX_BALLOT,
    MAX_BATCH_BYTES,
    MAX_ENCODED_VALUE_BYTES,
    MAX_GROUP_COMMIT_BYTES,
    MAX_KEY_BYTES,
    MAX_SEARCHES,
    MAX_TRACKED_VOTES,
    MAX_UNCOMMITTED_BYTES,
    MAX_VERSION,
)
from ..paxos.acceptor import Register
from ..paxos.eras import is_change, zero_of
from ..paxos.keyspace import Acceptor
from ..paxos.messages import (
    END,
    Accept,
    Commit,
    Drop,
    Fetch,
    Find,
    Follow,
    Forget,
    Pass,
    Prepare,
    ProposalId,
    Read,
    ReadLog,
    Reclaim,
    Reclaimed,
    Reply,
    Request,
    Scan,
    Status,
    Survey,
    Trace,
    Turn,
    Voted,
    Watch,
)
from ..paxos.quorums import Quorums
from ..paxos.requests import ACCEPT, COMMIT, FIND, implicit_reply
from ..storage.keys import Keys
from ..storage.membership import MembershipState
from ..strictcbor import encode_one
from ..wire.epochs import NOTICE, encode_notice, open_notice
from ..wire.frames import encode_replies, encode_requests, open_requests
from ..wire.messages import read_request, size_of
from ._expiring import Expiring
from ._log_server import LogServer
from ._upkeep import Upkeep
from ._vote_log import VoteLog
from ._watches import Watches
from ._writer_queues import WriterQueues

_FRAME_BYTES: Final = 64  # what a frame takes in a record besides its payload, at most
_REQUEST_BYTES: Final = 256  # what a request takes in memory without its value, roughly
_VALUE: Final = 6  # the place of the value in an Accept
_UNKNOWN: Final = -1  # in place of the turn in which a frame came
_ACCEPT_TYPES: Final = [int, str, int, int, type(None), int, bytes, bool]
_CHANGES: Final = Prepare, Commit, Drop  # besides votes
_REST_ON_NOTHING: Final = Commit, Pass, Turn, Watch, Forget, Follow, ReadLog
_MAY_WAIT: Final = Reclaim, Scan, Status, Turn, Watch, Forget, Follow, Survey, Fetch, Trace, ReadLog
_FIND_TYPES: Final = [int, str, int, int]


class Answer(NamedTuple):
    """The answer to a frame.

    Attributes:
        number: the number of the frame.
        replies: the replies that are not the usual ones, each with the index of its request.
        later: the requests whose replies are still to be made, with their indexes. What they
            change is done. They take a search, or would take too much memory together.
        size: about how many bytes the replies take.
        asked: how many requests there were.
        needs_sync: whether a reply may depend on unsynced state. That a commit has arrived, and
            what a client is told with its turn, rest on nothing here (R8).
        epoch: the number of the epoch in which it was answered; None: it was turned away.
    """

    number: int
    replies: list[tuple[int, Reply]]
    later: list[tuple[int, Request]]
    size: int
    asked: int
    needs_sync: bool
    epoch: int | None


class Answers:
    """Answers frames from what an acceptor remembers, and collects what the journal must have.

    Args:
        acceptor: answers what is not usual.
        keys: what it remembers.
        queues: the clients that wait for their turn to write a key.
        watches: the clients that wait for newer versions.
        expiring: the values that expire.
        membership: the epoch of the acceptor.

    Attributes:
        log_server: serves the change log.
        record: the senders and payloads of the frames that the next record must have.
        size: about the size of that record, in bytes.
        unsaved: how many requests there were in frames with changes since the files of the journal
            turned. None of them has taken more than a key in memory.
        upkeep: the background work on the store.
    """

    def __init__(
        self,
        acceptor: Acceptor,
        keys: Keys,
        queues: WriterQueues,
        watches: Watches,
        expiring: Expiring,
        membership: MembershipState,
    ) -> None:
        self.record: list[tuple[bytes, bytes]] = []
        self.size = 0
        self.unsaved = 0
        self.upkeep = Upkeep(keys)
        self._acceptor = acceptor
        self._keys = keys
        self._queues = queues
        self._watches = watches
        self._expiring = expiring
        self._standing = membership
        self._vote_log: VoteLog | None = None  # while somebody follows it
        self.log_server = LogServer(keys)
        self._adopt_epoch()
        self._turn = 0  # counts how often the files of the journal turned
        # Frames of which it is not known yet what is chosen, by sender and number: the turn in
        # which they came, and their requests without values.
        self._heard: dict[tuple[bytes, int], tuple[int, list[Any]]] = {}
        self._heard_size = 0
        # The latest of them, by sender and number, and their exceptions, by key and version; and
        # those from before the last call of `old_votes`.
        self._lately: deque[tuple[bytes | str, int]] = deque(maxlen=MAX_TRACKED_VOTES)
        self._before: deque[tuple[bytes | str, int]] = deque()

    def enter(self, epoch: Epoch) -> bool:
        """Enter an epoch if it is a later one, and return whether it is."""
        if not self._standing.enter(epoch):
            return False
        self._adopt_epoch()
        self._note(b"", encode_notice(epoch)[4:], 1)
        return True

    def _adopt_epoch(self) -> None:
        epoch, count = self._standing.epoch, len(self._standing.epoch.members)
        self._acceptor.epoch = epoch.number
        if self._keys.log is not None:
            self._keys.log.is_unanimous = Quorums(count).fast_quorum == count

    def to(self, sender: bytes, payload: bytes) -> Answer:
        """Answer a frame. The answer may be sent only once the record is on disk (R1).

        Args:
            sender: the id of the client.
            payload: the payload of the frame.

        Raises:
            ProtocolError: the frame is not as it should be. The requests before the first bad one
                have had their effect, and are in the record.
            StoreError: the disk cannot be read.
        """
        epoch, number, requests, chosen = open_requests(payload)
        now = self._acceptor.epoch
        if epoch == now and not self._standing.is_removed:
            return self._answer(sender, payload, number, requests, chosen)
        if epoch > now:
            raise ProtocolError(f"a frame of epoch {epoch} came before a notice of that epoch")
        # What is chosen is so in every epoch, and the client will not tell it again.
        commits = [each for each in requests if isinstance(read_request(each, sender), Commit)]
        if self._standing.is_member:
            payload = encode_requests(number, commits, chosen, epoch)[4:]
            self._answer(sender, payload, number, commits, chosen)
        return Answer(number, [], [], 0, len(requests), needs_sync=True, epoch=None)

    def _answer(
        self,
        sender: bytes,
        payload: bytes,
        number: int,
        requests: list[Any],
        chosen: list[list[int]],
    ) -> Answer:
        """Answer a frame that is open, in the epoch of the acceptor."""
        epoch = self._acceptor.epoch
        zero, is_stable = zero_of(epoch), not is_change(epoch)
        keys, queues = self._keys, self._queues
        keys.evict(len(payload))
        replies: list[tuple[int, Reply]] = []
        later: list[tuple[int, Request]] = []
        needs_sync = votes = False  # whether there were Accepts, of which some may be chosen
        changes = bool(chosen)
        size = index = 0
        try:
            if chosen:
                self._learn(sender, chosen)
            hot, changed = self._bring(requests), keys.changed
            for index, request in enumerate(requests):
                types = [*map(type, request)] if type(request) is list else []
                if types == _ACCEPT_TYPES:
                    needs_sync = votes = True
                    kind, name, ver, n, _, serial, value, append = request
                    if (
                        kind == ACCEPT
                        and n == 0
                        and is_stable
                        and 0 < len(name) <= MAX_KEY_BYTES // 4
                        and ver <= MAX_VERSION
                        and 0 < serial <= MAX_BALLOT
                        and len(value) <= MAX_ENCODED_VALUE_BYTES
                        and not queues.is_contended(name, sender)
                        and (key := hot[name]).vote(ver, (sender, serial, value, append, zero))
                    ):
                        changed[name] = key
                        continue
                elif types == _FIND_TYPES and request[0] == FIND:
                    needs_sync = True
                    _, name, below, known = request
                    key = hot[name]
                    if below == END and (key.top <= known or key.top_from(zero) <= known):
                        continue
                message = read_request(request, sender)
                votes = votes or isinstance(message, Accept)
                changes = changes or isinstance(message, _CHANGES)
                needs_sync = needs_sync or not isinstance(message, _REST_ON_NOTHING)
                if _may_wait(message) or (
                    size >= MAX_BATCH_BYTES and isinstance(message, Read | Find)
                ):
                    later.append((index, message))
                    continue
                reply = self.reply(message, sender)
                if reply == implicit_reply(request):
                    continue
                if size >= MAX_BATCH_BYTES:  # to ask the same again has the same reply
                    later.append((index, message))
                else:
                    replies.append((index, reply))
                    size += size_of(reply)
        except PaxosKVError:
            del requests[index:]
            raise
        finally:
            if changes or votes:
                self._note(sender, payload, len(requests))
            if votes:
                self._hear(sender, number, requests)
                if (
                    self._vote_log is not None and is_stable
                ):  # in a change, newcomers vote themselves
                    self._vote_log.note(_instances_in(requests))
        return Answer(number, replies, later, size, len(requests), needs_sync, epoch)

    def pieces(self, answer: Answer, sender: bytes) -> Iterator[bytes]:
        """Yield the frames of an answer. Others may be served in between.

        If its epoch is over, a notice takes the place of the rest (R13).

        Raises:
            StoreError: the disk cannot be read.
        """
        pieces = self._pieces(answer, sender)
        while answer.epoch == self._acceptor.epoch:
            part, more = next(pieces)
            yield encode_replies(answer.number, part, more=more)
            if not more:
                return
        yield encode_notice(self._standing.epoch, answer.number)

    def _pieces(
        self, answer: Answer, sender: bytes
    ) -> Iterator[tuple[list[tuple[int, Reply]], bool]]:
        """Yield the parts of an answer, each with whether another one follows."""
        part: list[tuple[int, Reply]] = []
        size = searches = 0
        for index, item in chain(answer.replies, answer.later):
            if isinstance(item, Request):
                searches += _may_wait(item)
                item = self.reply(item, sender)
            part.append((index, item))
            size += size_of(item)
            if size >= MAX_BATCH_BYTES or searches >= MAX_SEARCHES:
                yield part, True
                part = []
                size = searches = 0
        yield part, False

    def sweep(self) -> None:
        """End the trail if nobody follows it any more, and forget keys if there are too many."""
        self._keys.evict(0)  # catching up reads keys even if no frame comes
        self.log_server.sweep()
        if self._vote_log is not None and self._vote_log.over:
            self._vote_log = None

    # --- the journal -------------------------------------------------------------------

    def _note(self, sender: bytes, payload: bytes, count: int) -> None:
        """Add a frame to the record."""
        self.record.append((sender, payload))
        self.size += _FRAME_BYTES + len(payload)
        self.unsaved += count

    def take_record(self) -> bytes:
        """Return the body of the next record of the journal, and begin the one after it."""
        body = encode_one((self._acceptor.keep, self.record))
        self.drop_record()
        return body

    def drop_record(self) -> None:
        """Begin the next record, for this one is on disk already, or there is no disk."""
        self.record = []
        self.size = 0

    def turn(self) -> None:
        """Take note that the files of the journal turn."""
        self._turn += 1
        self.unsaved = 0

    def replay(self, body: bytes) -> None:
        """Do again what is in a record of the journal.

        Raises:
            StoreError: the disk cannot be read.
        """
        acceptor = self._acceptor
        now = acceptor.keep
        # Otherwise versions could come back that were dropped when fewer were kept.
        acceptor.keep, record = cbor2.loads(body)
        for sender, payload in record:
            with suppress(ProtocolError):  # it was refused then, too
                if payload.startswith(NOTICE):
                    self.enter(open_notice(payload)[0])
                else:
                    acceptor.epoch, number, requests, chosen = open_requests(payload)
                    self._answer(sender, payload, number, requests, chosen)
        acceptor.keep, acceptor.epoch = now, self._standing.epoch.number
        self.drop_record()

    # --- requests ----------------------------------------------------------------------

    def _bring(self, requests: list[Any]) -> dict[str, Any]:
        """Bring all keys near that are asked for, with one look-up."""
        hot = self._keys.hot
        absent = [
            request[1]
            for request in requests
            if type(request) is list
            and len(request) > 2
            and type(request[1]) is str
            and request[1] not in hot
        ]
        if absent:
            self._keys.prefetch(absent)
        return hot

    def reply(self, message: Request, sender: bytes) -> Reply:
        """Answer a request by the pure algorithm."""
        if isinstance(message, Follow):
            return self._watches.changes(message, self._keys)
        if isinstance(message, Trace):
            self._vote_log = self._vote_log or VoteLog()
            return self._vote_log.since(message)
        if isinstance(message, ReadLog):
            return self.log_server.read(message, sender, self._acceptor.epoch)
        if isinstance(message, Reclaim):
            return Reclaimed(self.upkeep.reclaim())
        if isinstance(message, Drop):
            self.upkeep.has_garbage = True
        if isinstance(message, Fetch):
            self._keys.prefetch(
                {name: None for name, _ in message.instances if name not in self._keys.hot}
            )
        reply = self._acceptor.handle(message)
        if isinstance(message, Accept) and isinstance(reply, Voted) and self._keys.log is not None:
            self._keys.log.slow_votes.add(message.instance.key)
        if isinstance(message, Commit):
            name = message.instance.key
            key = self._keys.get(name)
            self._watches.tell(name, key.latest)
            if message.instance.ver == key.latest:
                self._expiring.note(name, key)
        if self._queues:
            if isinstance(message, Pass):
                self._queues.pass_turn(message.key, sender)
            elif isinstance(reply, Voted) and isinstance(message, Accept):
                contended = self._queues.is_contended(message.instance.key, sender)
                return Voted(reply.top, contended)
        return reply

    # --- what is chosen ----------------------------------------------------------------

    def _hear(self, sender: bytes, number: int, requests: list[Any]) -> None:
        """Remember the requests of a frame until it is known what of them is chosen."""
        self._forget(sender, number)
        for request in requests:
            if request[0] == ACCEPT:
                request[_VALUE] = None  # the vote has it
        self._heard[sender, number] = self._turn, requests
        self._heard_size += _REQUEST_BYTES * len(requests)
        self._lately.append((sender, number))
        while self._heard_size > MAX_UNCOMMITTED_BYTES:
            _, oldest = self._forget(*next(iter(self._heard)))
            # Its votes may still have to be settled.
            self._lately += _instances_in(oldest)

    def _forget(self, sender: bytes, number: int) -> tuple[int, list[Any]]:
        """Forget a frame. Return the turn in which it came, and its requests."""
        turn, requests = self._heard.pop((sender, number), (_UNKNOWN, []))
        self._heard_size -= _REQUEST_BYTES * len(requests)
        return turn, requests

    def _learn(self, sender: bytes, chosen: list[list[int]]) -> None:
        """Learn what is chosen: all proposals in these frames, but for those at some indexes.

        Only what this acceptor has voted for is learned. Otherwise a replay, which may remember
        frames that were forgotten by then, could learn of a version too early. It would refuse an
        append below that, for which the acceptor has voted (R7).
        """
        acceptor, keys = self._acceptor, self._keys
        hot, changed = keys.hot, keys.changed
        for number, *slow_path in chosen:
            turn, requests = self._forget(sender, number)
            if turn < self._turn and self.size >= MAX_GROUP_COMMIT_BYTES:
                turn = _UNKNOWN  # there is no room to name what is chosen
            if turn == _UNKNOWN:
                acceptor.missed_unknown = True
                continue
            commits = []
            for index, request in enumerate(requests):
                if request[0] != ACCEPT:
                    continue
                _, name, ver, _, owner, serial, _, _ = request
                if index in slow_path:
                    self._lately.append((name, ver))
                    continue
                if name not in hot:
                    keys.prefetch([name])
                key = changed[name] = hot[name]
                proposer = owner or sender
                vote = key.registers.get(ver)
                expires = True  # perhaps
                if not vote or isinstance(vote, Register) or vote[:2] != (proposer, serial):
                    if not key.commit(ver, ProposalId(proposer, serial), None, acceptor.keep):
                        acceptor.miss(name)
                else:
                    expires = not vote[2] or vote[2][0] == LEASED
                    if ver not in key.chosen:
                        key.learn(ver, vote, acceptor.keep)
                if name in self._watches or self._watches.feed:
                    self._watches.tell(name, key.latest)
                if expires or name in self._expiring:
                    keys.mark_changed(name, key)  # it may be deleted
                    self._expiring.note(name, key)
                if turn < self._turn:
                    commits.append((COMMIT, name, ver, owner, serial))
            if commits:  # a replay may not see that frame again
                self._note(sender, encode_requests(number, commits)[4:], len(commits))

    def old_votes(self) -> Iterator[tuple[str, int]]:
        """Yield the keys and versions of votes that came before the last call, each once.

        Most are left out, for it is known what became of them. Others may be served in between.
        """
        old, self._before = self._before, self._lately
        self._lately = deque(maxlen=MAX_TRACKED_VOTES)
        for who, number in old:
            if isinstance(who, str):
                versions = [(who, number)]
            else:
                _, requests = self._heard.get((who, number), (0, ()))
                versions = _instances_in(requests)
            for name, ver in versions:
                key = self._keys.hot.get(name)
                if key is None or key.latest < ver:
                    yield name, ver


def _instances_in(requests: Iterable[Any]) -> list[tuple[str, int]]:
    """Return the keys and versions of the Accepts among some requests."""
    return [(each[1], each[2]) for each in requests if each[0] == ACCEPT]


def _may_wait(message: Request) -> bool:
    """Return whether a request searches the store, or concerns a wait. It changes nothing."""
    return isinstance(message, _MAY_WAIT) or (isinstance(message, Find) and message.below < END)
