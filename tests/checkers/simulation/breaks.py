"""Rules broken on purpose, to check that the simulation finds each break.

Each break replaces one function of the real code. Its name begins with the rule that it breaks.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, NamedTuple

import cbor2
import trio

from paxoskv import KV, Unavailable, VersionTaken
from paxoskv._base.identity import ID_BYTES
from paxoskv.client import admin as members
from paxoskv.client.admin import _copier
from paxoskv.client.admin._copier import Copier
from paxoskv.client.client import Client
from paxoskv.client.links import cluster
from paxoskv.errors import ProtocolError, StoreError
from paxoskv.member.acceptor import answers
from paxoskv.member.acceptor._checkpointer import Checkpointer
from paxoskv.member.acceptor._commits import CommitTracker
from paxoskv.member.acceptor._records import RecordBuffer
from paxoskv.member.acceptor._vote_log import VoteLog
from paxoskv.member.acceptor.answers import Answers
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs import background
from paxoskv.member.storage import _stored, membership
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos import acceptor, keyspace
from paxoskv.paxos.acceptor import BLANK, Register
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.keyspace import Key
from paxoskv.paxos.messages import FAST, MEMBERS, Accept, Report
from paxoskv.paxos.operation import Done
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.quorums import Joint, Quorums
from paxoskv.paxos.reader import Reader
from paxoskv.paxos.requests import COMMIT, DROP
from paxoskv.paxos.round import Round
from paxoskv.wire.frames import open_requests
from paxoskv.wire.messages import Pass
from tests.paxos import breaks as pure

from .processes import HERE
from .seams import replaced


class Break(NamedTuple):
    """A break. ``patch()`` breaks the code for the time of a block. ``faults`` make it show."""

    patch: Callable[[], AbstractContextManager[None]]
    faults: tuple[str, ...]


BREAKS: dict[str, Break] = {}
"""All breaks, by their names."""


def _breaks(owner: Any, name: str, *faults: str) -> Callable[[Callable[[Any], object]], None]:
    """Decorate a function that makes a broken function from the right one.

    Args:
        owner: the class or module that has the right function.
        name: the name of the right function there.
        faults: what must happen for the break to show.
    """

    def register(make: Callable[[Any], object]) -> None:
        _add(make.__name__, pure.Break(owner, name, make), faults)

    return register


def _shared(name: str, *faults: str) -> None:
    """Add the break of the model checker that has this name."""
    _add(name.replace(" ", "_"), pure.BREAKS[name], faults)


def _add(name: str, change: pure.Break, faults: tuple[str, ...]) -> None:
    @contextmanager
    def broken() -> Iterator[None]:
        with replaced(change.owner, change.name, change.make(vars(change.owner)[change.name])):
            yield

    BREAKS[name] = Break(broken, faults)


# --- R1, fsync before reply ----------------------------------------------------------


@_breaks(Host, "durable", "kill", "power cut")
def r1_the_reply_comes_before_the_disk(right: Any) -> object:
    async def broken(self: Host, client: bytes = b"") -> None:
        if client:
            await trio.lowlevel.checkpoint()
        else:  # what no client waits for
            await right(self)

    return broken


@_breaks(Answers, "answer", "kill", "power cut")
def r1_reads_rest_on_nothing(right: Any) -> object:
    def broken(self: Answers, sender: bytes, payload: bytes) -> Any:
        answer = right(self, sender, payload)
        return answer._replace(needs_sync=(sender, payload) in self.record.frames)

    return broken


@_breaks(Journal, "sync", "kill", "power cut", "failing disk")
def r1_a_failed_write_counts(right: Any) -> object:
    def broken(self: Journal) -> None:
        with suppress(StoreError):
            right(self)
        self._failure, self._waiting = "", None

    return broken


@_breaks(Answers, "answer", "kill", "power cut", "nonsense")
def r1_what_comes_before_a_malformed_request_is_not_journaled(right: Any) -> object:
    def broken(self: Answers, sender: bytes, payload: bytes) -> Any:
        try:
            return right(self, sender, payload)
        except ProtocolError:
            self.record.frames.remove((sender, payload))
            raise

    return broken


@_breaks(Checkpoint, "__init__", "kill", "power cut")
def r1_rows_claim_a_record_too_many(right: Any) -> object:
    return lambda self, keys, record: right(self, keys, record + 1)


# --- R2, promise, and R3, vote --------------------------------------------------------


_shared("r2 a promise is forgotten", "kill", "power cut")


_shared("r2 a promise does not report the vote")


@_breaks(keyspace, "answer")
def r3_a_vote_below_the_promise(right: Any) -> object:
    def broken(register: Register, top: int, request: object) -> object:
        if isinstance(request, Accept):
            after, reply = right(register._replace(promised=FAST), top, request)
            return after._replace(promised=max(after.promised, register.promised)), reply
        return right(register, top, request)

    return broken


_shared("r3 two proposals get a vote at one ballot")


# --- R4, choose, and R5, one ballot, one proposal -------------------------------------


_shared("r4 nothing obliges")


@_breaks(Quorums, "__init__")
def r4_one_acceptor_is_a_quorum(right: Any) -> object:
    def broken(self: Quorums, *args: int) -> None:
        right(self, *args)
        self.quorum = 1

    return broken


_shared("r4 a majority is enough at ballot 0")


_shared("r4 one implicit promise is enough", "kill", "power cut")


_shared("r5 proposals of one client have the same id")


@_breaks(cluster, "new_id")
def r5_a_client_keeps_its_id_when_it_starts_anew(right: Any) -> object:
    return lambda: HERE.get().ljust(ID_BYTES).encode()


# --- R6, read, and R7, append ---------------------------------------------------------


@_breaks(Reader, "receive")
def r6_a_get_believes_a_minority(right: Any) -> object:
    def broken(self: Reader, who: bytes, reply: object, again: bool) -> object:
        if isinstance(reply, Report) and reply.voted is not None:
            return Done(reply.voted.proposal)
        return right(self, who, reply, again)

    return broken


@_breaks(Client, "get")
def r6_a_get_from_memory(right: Any) -> object:
    async def broken(self: Client, key: str, *args: object, **options: object) -> object:
        known = self._version_cache.known(key)
        return await right(self, key, *args, **options) if known is None else known

    return broken


_shared("r7 a put ignores the tops")


@_breaks(Proposer, "maybe")
def r7_a_put_is_given_up_too_early(right: Any) -> object:
    return property(lambda self: None)


# --- R8, commit, and R9, compaction ---------------------------------------------------


@_breaks(Key, "commit")
def r8_a_commit_goes_by_the_version_alone(right: Any) -> object:
    def broken(self: Key, ver: int, id_: Any, *rest: Any) -> object:
        voted = self.register(ver).voted if ver >= self.floor else None
        return right(self, ver, id_ if voted is None else voted.proposal.id, *rest)

    return broken


@_breaks(Round, "_to_slow_path")
def r8_the_proposal_of_a_cancelled_call_counts_as_chosen(right: Any) -> object:
    def broken(self: Round, index: int, steps: Any) -> None:
        if self.calls[index].request is not None:
            right(self, index, steps)

    return broken


@_breaks(CommitTracker, "learn")
def r8_what_is_chosen_is_not_learned(right: Any) -> object:
    return lambda self, sender, chosen: None


@_breaks(RecordBuffer, "on_rotation", "kill", "power cut")
def r8_what_is_chosen_is_forgotten_with_the_journal(right: Any) -> object:
    return lambda self: None


@_breaks(_stored, "dump_summary", "kill", "power cut")
def r9_the_floor_is_not_stored(right: Any) -> object:
    return lambda top, reach, floor, chosen: right(top, reach, 0, chosen)


@_breaks(Key, "answer")
def r9_a_dropped_version_counts_as_new(right: Any) -> object:
    def broken(self: Key, request: Any, zero: int) -> object:
        if request.instance.ver < self.floor:
            return acceptor.answer(BLANK, self.top, request)[1]
        return right(self, request, zero)

    return broken


@_breaks(Answers, "replay", "kill", "power cut")
def r9_a_replay_keeps_as_many_versions_as_today(right: Any) -> object:
    def broken(self: Answers, body: bytes) -> None:
        _, record = cbor2.loads(body)
        right(self, cbor2.dumps((self._acceptor.keep, record)))

    return broken


# --- R10, identity, and R11, retry is safe --------------------------------------------


@_breaks(Journal, "replay", "kill", "power cut")
def r10_an_acceptor_that_has_forgotten_its_journal_votes(right: Any) -> object:
    def broken(self: Journal, after: int) -> Iterator[bytes]:
        for _ in right(self, after):
            pass
        yield from ()

    return broken


@_breaks(Round, "on_response")
def r10_votes_are_counted_by_their_order(right: Any) -> object:
    return lambda self, who, *rest: right(self, bytes([len(self.responded)]), *rest)


@_breaks(background, "open_client", "stray")
def r10_an_acceptor_adopts_the_cluster_that_most_addresses_lead_to(right: Any) -> object:
    @asynccontextmanager
    async def broken(*args: object, pinned: object, **options: object) -> AsyncIterator[Client]:
        async with right(*args, **options) as client:
            await client.cluster.known()
            yield client

    return broken


@_breaks(Key, "run")
def r10_a_vote_travels_in_a_run(right: Any) -> object:
    def broken(self: Key) -> object:
        voted = self.register(self.top).voted if self.top > self.latest else None
        if voted is None or len(self.chosen) != self.top - self.floor:
            return right(self)
        kept = [*(self.register(ver).chosen for ver in self.chosen), voted.proposal]
        return [(*each.id, each.value, False, 0) for each in kept]

    return broken


@_breaks(KV, "set")
def r11_the_same_value_of_another_client_is_an_error(right: Any) -> object:
    async def broken(self: KV, key: str, ver: int, val: object, **options: bool) -> object:
        rounds = self._client.rounds.count
        entry = await right(self, key, ver, val, **options)
        if self._client.rounds.count > rounds + 1:  # it was not the first to write it
            raise VersionTaken(entry)
        return entry

    return broken


@_breaks(KV, "settle", "stall", "one way")
def r11_a_settle_takes_any_value_for_its_own(right: Any) -> object:
    async def broken(self: KV, error: Any) -> bool:
        try:
            found = await self.get(error.maybe.key, error.maybe.ver)
        except Unavailable:
            raise error from None
        return found is not None

    return broken


# --- R12, bounded ---------------------------------------------------------------------


@_breaks(Checkpointer, "must_rotate")
def r12_the_journal_grows_without_end(right: Any) -> object:
    return False


@_breaks(Host, "__init__")
def r12_no_version_is_ever_dropped(right: Any) -> object:
    return lambda self, identity, storage, keep: right(self, identity, storage, 10**6)


# --- R13, members; the second number is that of the part ------------------------------


@_breaks(Answers, "answer", "stall")
def r13_1_a_frame_of_an_earlier_epoch_is_answered(right: Any) -> object:
    def broken(self: Answers, sender: bytes, payload: bytes) -> Any:
        now = self._acceptor.epoch
        self._acceptor.epoch, *frame = open_requests(payload)
        answer = self._dispatch(sender, payload, *frame)
        self._acceptor.epoch = now
        return answer._replace(epoch=now)

    return broken


@_breaks(RecordBuffer, "add", "kill", "power cut")
def r13_1_the_epoch_is_not_in_the_journal(right: Any) -> object:
    return lambda self, sender, *rest: sender and right(self, sender, *rest)


@_breaks(membership.MembershipState, "enter", "kill", "power cut")
def r13_1_the_epoch_is_not_in_the_rows(right: Any) -> object:
    def broken(self: membership.MembershipState, epoch: object) -> object:
        with replaced(membership, "membership_row", lambda *_, **__: self._keys.membership):
            return right(self, epoch)

    return broken


@_breaks(Keys, "_load", "kill")
def r9_dead_keys_are_forgotten(right: Any) -> object:
    return lambda self, names, dead: names if dead else right(self, names, dead=dead)


@_breaks(members, "_choose")
def r13_2_a_change_begins_without_being_chosen(right: Any) -> object:
    async def broken(client: Client, change: object) -> object:
        await trio.lowlevel.checkpoint()
        return change

    return broken


@_breaks(Joint, "reached")
def r13_3_the_old_members_alone_are_a_quorum(right: Any) -> object:
    return lambda self, acceptors: self._before.reached(self._old.intersection(acceptors))


@_breaks(Copier, "_settle", "lost connections")
def r13_4_votes_are_not_settled(right: Any) -> object:
    async def broken(self: Copier, gap: object) -> None:
        await trio.lowlevel.checkpoint()

    return broken


@_breaks(_copier, "compare_outlines", "lost connections")
def r13_4_a_key_with_a_vote_skips_the_survey(right: Any) -> object:
    def broken(outlines: dict[bytes, Any], *rest: object) -> object:
        plan = right(outlines, *rest)  # one member's run is taken for the whole truth
        runs = {*outlines[plan.source].keys}.intersection(plan.others)
        voted = runs & {key for each in outlines.values() for key in each.others}
        others = [key for key in plan.others if key not in voted]
        return plan._replace(runs=sorted([*plan.runs, *voted]), others=others)

    return broken


@_breaks(VoteLog, "add")
def r13_4_the_vote_log_is_ignored(right: Any) -> object:
    # The choice of the change is on each trail. To lose that would be too easy to find.
    return lambda self, votes: right(self, [each for each in votes if each[0] == MEMBERS])


@_breaks(VoteLog, "since", "kill")
def r13_4_a_gap_in_the_vote_log_is_ignored(right: Any) -> object:
    def broken(self: VoteLog, trace: object) -> object:
        traced = right(self, trace)
        return traced._replace(keys=traced.keys or ())

    return broken


@_breaks(Key, "drop_below")
def r13_4_floors_are_not_copied(right: Any) -> object:
    return lambda self, ver: None


@_breaks(_copier, "_SYNC_BARRIER")
def r13_4_what_newcomers_learn_is_not_durable(right: Any) -> object:
    return Pass("nothing")


@_breaks(answers, "_JOURNALED", "kill", "power cut")
def r13_4_what_newcomers_learn_is_not_in_the_journal(right: Any) -> object:
    return right - {COMMIT, DROP}


@_breaks(Answers, "_journal_runs", "kill", "power cut")
def r13_4_runs_are_not_in_the_journal(right: Any) -> object:
    return lambda *_: 0


@_breaks(Register, "numbered")
def r13_5_all_eras_share_ballot_0(right: Any) -> object:
    return lambda self, zero: self


@_breaks(Register, "seen_from")
def r13_5_void_votes_count(right: Any) -> object:
    def broken(self: Register, zero: int) -> Register:
        seen = right(self, zero)
        return seen._replace(voted=seen.voted or (self.voted and self.voted._replace(ballot=FAST)))

    return broken


@_breaks(Round, "leave", "lost connections")
def r13_6_a_put_is_given_up_when_its_epoch_ends(right: Any) -> object:
    def broken(self: Round, *args: object) -> object:
        steps = right(self, *args)
        return steps | {call: Done(None) for call in steps if isinstance(call.operation, Appender)}

    return broken
