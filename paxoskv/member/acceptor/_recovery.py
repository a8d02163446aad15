"""Recovery: loads an acceptor's state from its storage, at the start and after each disk failure.

The store has the state of the last checkpoint, and a replay of the journal adds the rest. Nothing
is repaired in place: after a failure, a new :class:`LoadedState` replaces the old one.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from paxoskv._base.identity import Identity, new_id
from paxoskv._base.tasks import run_in_thread
from paxoskv.errors import StoreDamaged, StoreError
from paxoskv.limits import REPAIR_INTERVAL
from paxoskv.member.storage.changelog import NOWHERE
from paxoskv.member.storage.checkpoint import Checkpoint
from paxoskv.member.storage.history import History
from paxoskv.member.storage.journal import Journal
from paxoskv.member.storage.keys import Keys
from paxoskv.member.storage.membership import MembershipState
from paxoskv.paxos.keyspace import Acceptor

from ._checkpointer import Checkpointer
from ._expiring import Expiring
from ._group_commit import GroupCommit
from ._handlers import Handlers
from .answers import Answers
from .counters import Counters
from .failures import Lifetime, Trouble
from .hooks import Hooks
from .space import Space
from .watches import AcceptorWatches
from .witness import Gate, Witness
from .writer_queues import WriterQueues


class LoadedState:
    """All that lives from one opening of an acceptor's storage until it fails or the host stops.

    The constructor replays the journal and checkpoints the result, and may run in a thread. Each
    new state counts as a start in the acceptor's :class:`.History`.

    Args:
        keys: the keys of the storage that was just opened.
        journal: the storage's journal, or None for an acceptor in memory.
        identity, keep, queues, watches, counters, trouble, gate, space, hooks: these belong to the
            host, and survive a disk failure.

    Attributes:
        lifetime: says whether the other attributes may still be used.
        acceptor: the Paxos algorithm on those keys.
        expiring: the timers of their values.
        membership: the epoch.
        answers: answers frames.
        handlers: answer single requests.
        witness: has the acceptor's history, and the attestations of the other members.
        record: the frames that were answered, and are not in the journal yet.
        group_commit: writes those frames to the journal, or None if there is no journal.
        checkpointer: writes the keys to the store, or None if there is no journal.

    Raises:
        StoreDamaged: the data on disk is corrupt.
        StoreError: the disk has failed.
    """

    def __init__(
        self,
        keys: Keys,
        journal: Journal | None,
        *,
        identity: Identity,
        keep: int,
        queues: WriterQueues,
        watches: AcceptorWatches,
        counters: Counters,
        trouble: Trouble,
        gate: Gate,
        space: Space,
        hooks: Hooks,
    ) -> None:
        self.lifetime = lifetime = Lifetime(trouble)
        self.keys = keys
        self.acceptor = Acceptor(keys, keep)
        self.expiring = Expiring(keys)
        self.membership = MembershipState(identity, keys)
        parts = self.acceptor, keys, queues, watches, self.expiring
        self.handlers = Handlers(*parts, space, hooks)
        self.answers = Answers(*parts, self.membership, self.handlers)
        self.record = record = self.answers.record
        self.checkpointer: Checkpointer | None = None
        self.group_commit: GroupCommit | None = None
        position = keys.checkpointed_record if journal is None else self._replay(journal)
        history = History(identity, keys.history, new_id(), position)
        keys.history = history.row
        self.witness = self.handlers.witness = Witness(history, keys, record, gate)
        if self.membership.is_joining:
            keys.write_filled(is_filled=False)
            keys.is_filled = False
        if journal is not None:
            self._compare_all_keys_if_empty(identity)
            self._checkpoint(journal)
            self.checkpointer = Checkpointer(journal, record, keys, self.acceptor, lifetime)
            self.group_commit = GroupCommit(
                journal, record, keep, self.checkpointer, lifetime, counters, history
            )

    def _replay(self, journal: Journal) -> int:
        """Apply the records that the store lacks, and return the number of the last one."""
        for body in journal.replay(self.keys.checkpointed_record):
            self.answers.replay(body)
        return journal.number

    def _compare_all_keys_if_empty(self, identity: Identity) -> None:
        """If the store has no key, make catch-up compare all keys instead of trusting the logs.

        The change logs omit the versions that every member has voted for. But an empty store may
        have replaced the store that voted, and no member that could expose that may be
        reachable. The decision is stored in the cursors, so it survives a crash during catch-up.
        """
        assert self.keys.log is not None
        count, _ = self.keys.statistics()
        if not count:
            others = self.membership.epoch.all_members.keys() - {identity.acceptor}
            self.keys.log.write_cursors(dict.fromkeys(sorted(others), NOWHERE))

    def _checkpoint(self, journal: Journal) -> None:
        """Make the replayed changes and the new start durable, and begin a new journal file."""
        Checkpoint(self.keys, journal.number).complete()
        journal.rotate()
        self.record.on_rotation()


async def recover(failed: LoadedState, load: Callable[[], LoadedState]) -> LoadedState:
    """Return the state that replaces a failed one. This retries until the disk works again.

    Meanwhile, clients of the failed state are refused with the current reason.

    Args:
        failed: a state whose lifetime has ended, and whose background tasks have ended too.
        load: closes the storage, opens it again, and loads its state. It runs in a thread.

    Raises:
        StoreDamaged: the data on disk is corrupt.
    """
    trouble = failed.lifetime.trouble
    if failed.group_commit is not None:
        await failed.group_commit.wait_until_idle()
    while True:
        await trio.sleep(REPAIR_INTERVAL)
        try:
            state = await run_in_thread(load)
        except StoreDamaged:
            raise
        except StoreError as error:
            failed.lifetime.why = str(error)
            trouble.cannot_serve(str(error))
        else:
            trouble.end()
            # Commits may have been lost, and clients do not resend them, so catch-up is needed.
            state.acceptor.missed_unknown = True
            return state
