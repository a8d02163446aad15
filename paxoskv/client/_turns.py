"""Turns to write a key, so that writers do not duel: the calls of one client, and several clients.

No rule rests on turns. A client that gets none in time writes all the same, and at worst has to
duel.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, TypeAlias, TypeVar
from zlib import crc32

import trio

from ..limits import CONTENDED, LINE_PATIENCE, MAX_NOTED_KEYS, TURN_SLICE, TURN_TIME
from ..paxos.messages import Told
from ..paxos.operation import Known, in_short
from ..paxos.requests import COMMIT, PASS, TURN
from ..tasks import take_arrivals
from ._remembered import Remembered
from .cluster import Cluster
from .link import Link

_T = TypeVar("_T")

_RARER: Final = 4
"""By what factor the pauses grow between the checks of a keeper. Each costs both sides time."""

_Line: TypeAlias = tuple[trio.lowlevel.ParkingLot, trio.lowlevel.ParkingLot]
"""The calls that wait to write a key: look-ups that must finish a version, and all others."""


class OwnTurns:
    """Turns among the calls of one client that write a key, in the order of the calls.

    A look-up that must finish a version is a writer, too. It goes first: most often the call that
    has the turn decides that very version, and then nothing is left to finish.
    """

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        # The keys that are being written, each with the calls that wait; None: nobody does.
        self._lines: dict[str, _Line | None] = {}

    def __contains__(self, key: str) -> bool:
        """Return whether a call has the turn to write a key."""
        return key in self._lines

    def take(self, key: str) -> bool:
        """Take the turn if no call has it, and return whether that was so."""
        if key in self._lines:
            return False
        self._lines[key] = None
        return True

    async def wait(self, key: str, *, first: bool) -> None:
        """Wait until another call passes on the turn. If this is cancelled, it never comes.

        Args:
            key: the key.
            first: whether the call is a look-up.
        """
        line = self._lines[key]
        if line is None:
            line = self._lines[key] = trio.lowlevel.ParkingLot(), trio.lowlevel.ParkingLot()
        await line[0 if first else 1].park()

    def end(self, key: str) -> None:
        """End a turn. It goes to the call that has waited longest."""
        for waiting in self._lines[key] or ():
            if waiting:
                waiting.unpark()
                return
        del self._lines[key]


class Turns:
    """Turns among the clients that write a key, for one client.

    A client that has met another writer of a key asks for the turn before it writes the key again.
    One acceptor, which the hash of the key selects, keeps the line. It also tells the client what
    the one before it has written.

    Args:
        cluster: the acceptors.
        remembered: the versions that the client remembers. What it is told is added.
        own: the keys that calls of this client are writing now.
        nursery: where the tasks run that pass turns on.
        patience: returns how many seconds an acceptor may take to answer.
        waits: whether the client ever waits in line.

    Attributes:
        contended: the keys that other clients have lately been seen to write, and until when that
            counts, on trio's clock. It stays empty if the client never waits in line.
    """

    def __init__(
        self,
        cluster: Cluster,
        remembered: Remembered,
        own: OwnTurns,
        nursery: trio.Nursery,
        patience: Callable[[], float],
        *,
        waits: bool,
    ) -> None:
        self.contended: OrderedDict[str, float] = OrderedDict()
        self._cluster = cluster
        self._remembered = remembered
        self._own = own
        self._nursery = nursery
        self._patience = patience
        self._waits = waits
        # Turns that the client has and no call uses, each with the time at which it came.
        self._kept: OrderedDict[str, float] = OrderedDict()
        # Who gave each turn. It must hear of the end, even if it has been late since.
        self._givers: OrderedDict[str, Link] = OrderedDict()
        self._waiting: dict[trio.CancelScope, Link] = {}  # the waits in line, with their keepers

    def note(self, key: str) -> None:
        """Take note that other clients write a key."""
        if self._waits:
            _put_last(self.contended, key, trio.current_time() + CONTENDED)

    async def take(self, key: str, deadline: float) -> float | None:
        """Wait for the turn to write a key that is :attr:`contended`, but not for too long.

        Returns:
            When the turn came, or the client gave up waiting for it, on trio's clock. None: nobody
            else has written the key for a while, so there was no need to wait.
        """
        now = trio.current_time()
        if now >= self.contended[key]:
            del self.contended[key]
            return None
        since = self._kept.pop(key, None)
        if since is not None and now < since + TURN_TIME:
            return since
        before = self._remembered.known(key)
        with trio.move_on_at(min(deadline, now + LINE_PATIENCE)):
            while self._waits and (keeper := self._keeper(key)) and await self._wait(key, keeper):
                pass
        if self._remembered.known(key) != before:
            self.note(key)
        return trio.current_time()

    async def _wait(self, key: str, keeper: Link) -> bool:
        """Wait until the keeper of the line gives the turn, or seems to be gone.

        Without the turn, the client gives up its place, also if this is cancelled. Otherwise all
        behind it would have to wait until its turn is over.

        Returns:
            Whether to ask again, because another acceptor may keep the line by now.
        """
        self._givers.pop(key, None)
        turn = self._cluster.frame([(TURN, key)])
        asked = keeper.ask(turn, waits=True)
        scope = trio.CancelScope()
        self._waiting[scope] = keeper
        try:
            with scope:
                await self._check_until(asked.answered, keeper)
                told = asked.replies.get(0)
                if isinstance(told, Told) and told.proposal is not None:
                    self._remembered.keep(key, in_short(told.ver, told.proposal))
                _put_last(self._givers, key, keeper)
                return asked.turned_away
            return True
        finally:
            del self._waiting[scope]
            keeper.forget(turn)
            if key not in self._givers:
                self._cluster.ask_once(keeper, (PASS, key))

    async def _check_until(self, event: trio.Event, keeper: Link) -> None:
        """Wait for an event, and check less and less often whether a keeper is still prompt.

        The line may be long, so a keeper may be silent. But it answers at once whether it is there.
        """
        wait = patience = self._patience()
        while not await _comes(event, wait):
            if not await _comes(self._cluster.ask_once(keeper).answered, patience):
                keeper.expect_no_more(self._patience)  # tells `links_changed`
            wait *= _RARER

    def links_changed(self) -> None:
        """Wait no longer for keepers that are down or late."""
        for scope, keeper in self._waiting.items():
            if not keeper.prompt:
                scope.cancel()

    def close(self) -> None:
        """Let no call wait in line any more."""
        self._waits = False
        for scope in self._waiting:
            scope.cancel()

    def end(self, key: str, turn: float | None, written: Known | None) -> None:
        """Keep the turn of a call for the next call of this client, or pass it on.

        A client may write several versions in one turn, for ``TURN_SLICE``. If it has written
        nothing, it keeps the turn: a caller may read a version and then set the next one. If each
        set had to wait in line first, another client would always have written that version by the
        time the turn came.

        Args:
            key: the key.
            turn: what :meth:`take` returned to the call; None: it did not wait in line.
            written: the version that the call has written; None: none.
        """
        if turn is not None and (written is None or trio.current_time() < turn + TURN_SLICE):
            _put_last(self._kept, key, turn)
            if written is not None:
                self._nursery.start_soon(self._pass_soon, key, written)
        elif written is not None and (turn is not None or key in self.contended):
            self._pass(key, written)

    @trio.lowlevel.enable_ki_protection
    async def _pass_soon(self, key: str, written: Known) -> None:
        """Pass the turn on, unless this client is writing the key again.

        This runs after the caller has had time for its next call. Any other call of this client
        may use the turn as well.
        """
        if key not in self._own and self._kept.pop(key, None) is not None:
            self._pass(key, written)

    def _pass(self, key: str, written: Known) -> None:
        """Pass the turn on, and tell the keeper of the line what is chosen."""
        keeper = self._givers.pop(key, None) or self._keeper(key)
        if keeper is not None:
            self._cluster.ask_once(keeper, (COMMIT, key, *written[:3]), (PASS, key))

    def _keeper(self, key: str) -> Link | None:
        """Return the link to the acceptor that keeps the line for a key; None: all are away.

        While the one that the hash selects is away, the next one takes its place. Clients that do
        not agree on which are away wait in different lines, and duel.
        """
        links = [link for _, link in sorted(self._cluster.links.items())]
        first = crc32(key.encode()) % len(links)
        for link in links[first:] + links[:first]:
            if link.prompt:
                return link
        return None


async def _comes(event: trio.Event, seconds: float) -> bool:
    """Wait for an answer, and return whether it has come in time."""
    with trio.move_on_after(seconds):
        await event.wait()
        return True
    await take_arrivals()
    return event.is_set()


def _put_last(kept: OrderedDict[str, _T], key: str, value: _T) -> None:
    """Put an item at the end, and forget the first if there are too many then."""
    kept[key] = value
    kept.move_to_end(key)
    if len(kept) > MAX_NOTED_KEYS:
        kept.popitem(last=False)
