"""Lines of clients that want to write the same key, as one acceptor keeps them.

Clients that wait in line do not duel, and each learns from the acceptor what the client before it
has written. A turn ends when its client passes it on, or after ``TURN_TIME``. Waiting in line is a
courtesy: no rule rests on it.
"""

from __future__ import annotations

from collections import OrderedDict

import trio

from ..limits import MAX_IN_LINE, MAX_LINES, TURN_TIME


class Line:
    """The line for one key.

    Attributes:
        holder: the client that has the turn, or had it last.
        until: when that turn ends at the latest, on trio's clock.
        waiting: the places of the clients that wait, in order.
    """

    __slots__ = ("holder", "until", "waiting")

    def __init__(self) -> None:
        self.holder: object = None
        self.until = 0.0
        self.waiting: OrderedDict[object, Place] = OrderedDict()  # by client

    def give(self, who: object) -> None:
        """Give the turn to a client."""
        self.holder = who
        self.until = trio.current_time() + TURN_TIME

    def is_of_another(self, who: object) -> bool:
        """Return whether a client other than this one has the turn."""
        return self.holder != who and trio.current_time() < self.until

    def join(self, who: object) -> Place:
        """Put a client at the end of the line, and return its place."""
        place = self.waiting[who] = Place(self, who)
        self._close_up()
        return place

    def leave(self, who: object) -> None:
        """Remove a client from the line, if it waits there."""
        place = self.waiting.pop(who, None)
        if place is not None:
            place.left = True
            place.first.set()
            place.given.set()
            self._close_up()

    def next(self) -> None:
        """Give the turn to the client that has waited for the longest."""
        who, place = self.waiting.popitem(last=False)
        self.give(who)
        place.given.set()
        self._close_up()

    def _close_up(self) -> None:
        if self.waiting:
            next(iter(self.waiting.values())).first.set()


class Place:
    """The place of one client in a line.

    Attributes:
        first: is set once no other client waits before this one.
        given: is set once the client has the turn.
        left: whether the client has given up the place. Then both events are set, so that no task
            waits for them.
    """

    __slots__ = ("_line", "_who", "first", "given", "left")

    def __init__(self, line: Line, who: object) -> None:
        self._line = line
        self._who = who
        self.first = trio.Event()
        self.given = trio.Event()
        self.left = False

    async def wait(self) -> None:
        """Wait until the client has the turn, or has given up the place.

        If cancelled, this gives up the place, or passes on a turn that has come already.
        """
        line = self._line
        awaited = False
        try:
            await self.first.wait()  # only the first one watches the clock
            with trio.move_on_at(line.until):
                await self.given.wait()
            if not self.given.is_set():
                ahead = next(iter(line.waiting.values()))
                assert ahead is self, "whoever was before has left or been given it"
                line.next()  # the client with the turn is gone, or too slow
            awaited = True
        finally:
            if not self.given.is_set():
                line.leave(self._who)
            elif not awaited and not self.left and line.waiting:
                line.next()


class Lines:
    """The lines at one acceptor. There is one for each key that a client has the turn to write."""

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        self._lines: dict[str, Line] = {}

    def enter(self, key: str, who: object) -> Place | None:
        """Give a client the turn to write a key, or a place in the line for it.

        Args:
            key: the key.
            who: the client.

        Returns:
            The place. None: the client need not wait, for it has the turn, or there is no room.
        """
        line = self._lines.get(key)
        if line is None:
            if len(self._lines) >= MAX_LINES:
                self.sweep()
            if len(self._lines) >= MAX_LINES:
                return None
            line = self._lines[key] = Line()
        # A client that asks again has no more use for the place, or for the turn, that it had.
        line.leave(who)
        if line.holder == who and line.waiting:
            line.next()
        if not line.waiting and not line.is_of_another(who):
            line.give(who)
            return None
        if len(line.waiting) >= MAX_IN_LINE:
            return None
        return line.join(who)

    def end(self, key: str, who: object) -> None:
        """End the turn of a client, and give it to the next one. Or end its wait for the turn."""
        line = self._lines.get(key)
        if line is None:
            return
        line.leave(who)
        if line.is_of_another(who):
            return
        if line.waiting:
            line.next()
        else:
            del self._lines[key]

    def crowded(self, key: str, who: object) -> bool:
        """Return whether clients wait to write a key, or one other than this has the turn."""
        line = self._lines.get(key)
        if line is None:
            return False
        return bool(line.waiting) or line.is_of_another(who)

    def __contains__(self, key: object) -> bool:
        """Return whether there is a line for a key."""
        return key in self._lines

    def __len__(self) -> int:
        """Return for how many keys there are lines."""
        return len(self._lines)

    def clear(self) -> None:
        """End all lines, and all waiting in them."""
        for line in self._lines.values():
            for who in [*line.waiting]:
                line.leave(who)
        self._lines.clear()

    def sweep(self) -> None:
        """Remove the lines in which no client waits or has the turn any more."""
        now = trio.current_time()
        for key, line in list(self._lines.items()):
            if not line.waiting and now >= line.until:
                del self._lines[key]
