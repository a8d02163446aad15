"""Carries the calls of a client to the acceptors and back.

All calls that wait at a moment share a *round*: one frame to all acceptors, and one nursery, in
which a task for each acceptor waits for its answer. The cancel scope of the nursery ends the round
as soon as no call waits there, so nobody waits for the slowest acceptor. What an answer means is
decided without I/O, in `paxoskv.paxos.round`.

A call itself costs no task, scope or event: it sleeps until a round wakes it. One task watches all
that takes too long: calls, pauses, and votes that do not come.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Final

import trio
from outcome import Error, Value

from ..errors import ProtocolError, Unavailable
from ..limits import (
    COMMIT_DELAY,
    COMMIT_PATIENCE,
    LATE,
    LATE_ROUND_TRIPS,
    MAX_BATCH_BYTES,
    MAX_FRAME_REQUESTS,
    MAX_OPEN_ROUNDS,
    MAX_PAUSE,
    MAX_PENDING_COMMITS,
    MAX_ROUND_CALLS,
)
from ..paxos import round as pure
from ..paxos.appender import Appender
from ..paxos.messages import MEMBERS, NO_TOP, AcceptorId
from ..paxos.operation import Done, Known, Operation, Pause
from ..paxos.proposer import Ballots, Proposer
from ..paxos.quorums import Quorums
from ..paxos.requests import ACCEPT, PREPARE, READ, Array, to_array
from ..paxos.round import Round, Steps, operation_of
from ..tasks import take_arrivals
from ..values import to_entry
from ._asked import Asked, Frame
from .cluster import Cluster

_FIRST_ROUND_TRIP: Final = 0.001
"""Seconds that a quorum is expected to take until it has been measured."""

_LAST_WORDS: Final = 0.04
"""How many seconds a client gives acceptors that are late when an epoch ends, or it closes."""

UNFINISHED: Final = Done(None)
"""What a look-up returns if it must finish a version, and may not write."""


class Call(pure.Call):
    """A call, with the task that waits for it.

    Args:
        name: what error messages call it, besides the key.
        request: what it asks first.
        known: for a write, its own proposal; for a look-up, the version that the client knows.
        deadline: when it must have ended, on trio's clock.
        writes: whether it may write. If not, it is a look-up without the turn to write the key.
        begin: makes its state machine, if it has one from the start.

    Attributes:
        top: the highest version of the key that an unusual reply has told of.
    """

    __slots__ = ("begin", "deadline", "first", "name", "task", "top", "writes")

    def __init__(
        self,
        name: str,
        request: Array,
        known: Known | None,
        deadline: float,
        *,
        writes: bool = True,
        begin: Callable[[Quorums, Ballots], Operation[Any]] | None = None,
    ) -> None:
        super().__init__(request, known)
        self.begin = begin
        self.name = name
        self.first = request
        self.deadline = deadline
        self.writes = writes
        self.task: trio.lowlevel.Task | None = None
        self.top = NO_TOP

    @property
    def what(self) -> str:
        """What error messages call it."""
        kind, key, *rest = self.first
        if key == MEMBERS and kind == READ:
            return "members"
        one_version = kind == READ or (kind == ACCEPT and not rest[-1])
        return f"{self.name} {key!r}" + (f" version {rest[0]}" if one_version else "")

    def leave(self, _: object) -> trio.lowlevel.Abort:
        """Ask nothing more, because the task was cancelled."""
        self.request = None
        return trio.lowlevel.Abort.SUCCEEDED


class _Sent(Round):
    """A round that is being sent now.

    Attributes:
        links: the links to the members of its epoch.
        asked: its frame, for each of them that it still waits for.
        missed: those that have turned it away at first sight.
        began: when, on trio's clock.
        due: when its calls have waited long enough for acceptors that are late.
        late: whether calls wait for them all the same, and another task runs the next rounds.
        scope: ends it.
        writes: whether it may have proposals that are chosen.
    """

    __slots__ = ("asked", "began", "due", "late", "links", "missed", "scope", "writes")

    asked: dict[AcceptorId, Asked]
    scope: trio.CancelScope

    def __init__(self, calls: list[Call], cluster: Cluster, ballots: Ballots) -> None:
        super().__init__(calls, cluster.me, cluster.quorums, ballots)
        self.links = cluster.links
        self.missed: list[AcceptorId] = []
        self.began = trio.current_time()
        self.due = math.inf
        self.late = False
        self.writes = any(request[0] == ACCEPT for request in self.requests)


class Rounds:
    """Runs the rounds of one client.

    Args:
        cluster: the acceptors.
        ballots: makes the ballots of the client.
        rng: draws the lengths of pauses.
        timeout: how long a call may take, in seconds.
        nursery: where the rounds run.
        fast: whether writes may begin at ballot 0.

    Attributes:
        count: how many rounds there were.
        attempts: how many ballots the calls have begun.
        refusal: why no call can begin now, or None.
    """

    def __init__(
        self,
        cluster: Cluster,
        ballots: Ballots,
        rng: Random,
        timeout: float,
        nursery: trio.Nursery,
        *,
        fast: bool,
    ) -> None:
        self.count = 0
        self.attempts = 0
        self._fast = fast
        self._prompt = fast  # whether a fast quorum is likely to answer promptly
        self._cluster = cluster
        self._ballots = ballots
        self._rng = rng
        self._timeout = timeout
        self._nursery = nursery
        self._calls: dict[Call, None] = {}  # under way
        self._next: deque[Call] = deque()  # for the next round
        self._open: dict[_Sent, None] = {}  # rounds in which a call may wait
        self._pauses: dict[Call, float] = {}  # operations that pause, and until when
        # What the next frame tells the acceptors, and when it must be sent: the numbers of frames
        # whose proposals are chosen, each with the indexes of the exceptions; and the Commits of
        # operations.
        self._chosen: list[tuple[int, ...]] = []
        self._commits: list[Array] = []
        self._tell_by = math.inf
        self._round_trip = _FIRST_ROUND_TRIP
        self._idle = trio.lowlevel.ParkingLot()  # where tasks that run rounds wait for calls
        self._alarm = trio.CancelScope()  # its deadline is when `_watch` goes on
        self.refusal: Exception | None = None
        self._closed = False
        nursery.start_soon(self._watch)
        for _ in range(MAX_OPEN_ROUNDS):
            nursery.start_soon(self._run_rounds)

    # --- calls -------------------------------------------------------------------------

    def check_open(self) -> None:
        """Check that a call can begin.

        Raises:
            trio.ClosedResourceError: the client is closed.
            PaxosKVError: there is no cluster to ask, because wrong acceptors answer.
        """
        if self.refusal is not None:
            raise _copy(self.refusal)

    @trio.lowlevel.enable_ki_protection
    async def perform(self, call: Call) -> Done[Any] | None:
        """Carry a call to its end. If this is cancelled, the call asks nothing more.

        Returns:
            None if it found what was expected (``call.known``), else what its operation has found.
            ``UNFINISHED`` if it would have to write, and may not.

        Raises:
            Unavailable: its time is up.
            PaxosKVError, trio.ClosedResourceError: as :meth:`check_open`, now or later.
        """
        if self.refusal is not None:
            self.check_open()
        call.task = trio.lowlevel.current_task()
        self._calls[call] = None
        if call.deadline < self._alarm.deadline:
            self._alarm.deadline = call.deadline
        self._enqueue(call)
        try:
            done: Done[Any] | None = await trio.lowlevel.wait_task_rescheduled(call.leave)
        except BaseException:
            self._clean_up(call)
            raise
        else:
            return done
        finally:
            del self._calls[call]

    def _clean_up(self, call: Call) -> None:
        """Leave nothing behind of a call that has ended early."""
        self._pauses.pop(call, None)
        if call in self._next:
            self._next.remove(call)
        self._end_rounds()

    def _end(self, call: Call, result: Value[Any] | Error) -> None:
        """Wake the task of a call, unless it was cancelled or woken before."""
        if call.request is not None:
            call.request = None
            assert call.task is not None
            trio.lowlevel.reschedule(call.task, result)

    def _enqueue(self, call: Call) -> None:
        """Let a call ask in the next round. It begins once all calls of this moment have joined."""
        if not self._next:
            self._idle.unpark()
        self._next.append(call)

    def _go_on(self, steps: Steps) -> None:
        """Do what calls want next."""
        for call, step in steps.items():
            assert isinstance(call, Call)
            if call.request is None:
                continue  # it has ended meanwhile
            if step is None:  # as usual
                call.request = None
                assert call.task is not None
                trio.lowlevel.reschedule(call.task)
                continue
            self._pauses.pop(call, None)
            match step:
                case Done():
                    assert call.operation is not None
                    if (commit := call.operation.commit) is not None:
                        self._commit(to_array(commit, self._cluster.me))
                    self._end(call, Value(step))
                case ProtocolError():
                    self._end(call, Error(step))
                case Pause(low, high):
                    draw = low if low == high else self._rng.uniform(low, high)
                    wait = min(draw * self._round_trip, MAX_PAUSE)
                    self._pauses[call] = end = trio.current_time() + wait
                    if wait:
                        self._wake_by(end)
                    else:
                        self._end_pause(call)
                case _:
                    call.request = to_array(step, self._cluster.me)
                    self._enqueue(call)

    def _end_pause(self, call: Call) -> None:
        """Let an operation ask again."""
        del self._pauses[call]
        if call.request is None:
            return
        assert call.operation is not None
        if not call.writes:
            self._end(call, Value(UNFINISHED))
            return
        try:
            self._go_on({call: call.operation.ask()})
        except ProtocolError as error:
            self._end(call, Error(error))

    @trio.lowlevel.enable_ki_protection
    def close(self) -> None:
        """End all calls. No new one can begin."""
        self._closed = True
        self._refuse(trio.ClosedResourceError("this client is closed"))

    def _refuse(self, error: Exception) -> None:
        self.refusal = error
        for call in self._calls:
            self._end(call, Error(_copy(error)))

    # --- rounds ------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _run_rounds(self) -> None:
        """Run one round after the other, for the calls that wait. Several tasks do so at a time."""
        await self._cluster.known()
        late = False
        while not late:
            if self._next:
                await trio.lowlevel.checkpoint()  # others may begin calls at this very moment
            else:
                await self._idle.park()
            calls = self._take_calls()
            if self._next:
                self._idle.unpark()
            if calls:
                late = await self._run_round(calls)

    def _take_calls(self) -> list[Call]:
        """Return the calls for the next round, as many as a frame should carry."""
        quorums, me = self._cluster.quorums, self._cluster.me
        calls: list[Call] = []
        size = 0
        while self._next and len(calls) < MAX_ROUND_CALLS and size < MAX_BATCH_BYTES:
            call = self._next.popleft()
            request = call.request
            if request is None:
                continue
            begins = call.operation is None
            if call.operation is None:
                if call.begin is not None:
                    call.operation = call.begin(quorums, self._ballots)
                elif not self._prompt and request[0] == ACCEPT:
                    call.operation = operation_of(request, me, quorums, self._ballots, fast=False)
            elif begins := call.operation.quorums is not quorums:
                call.operation.enter(quorums)
            if begins and call.operation is not None:
                try:
                    call.request = request = to_array(call.operation.ask(), me)
                except ProtocolError as error:
                    self._end(call, Error(error))
                    continue
            if request[0] == ACCEPT:
                size += len(request[6] or b"")
                self.attempts += request[3] == 0  # otherwise the Prepare has counted
            elif request[0] == PREPARE:
                self.attempts += 1
            calls.append(call)
        return calls

    async def _run_round(self, calls: list[Call]) -> bool:
        """Ask all acceptors at once what these calls ask, and stop when none of them waits here.

        Each call goes on as soon as a quorum has answered it. So nobody waits for the slowest.

        Returns:
            Whether another task has taken the place of this one, because the round was late.
        """
        round_ = _Sent(calls, self._cluster, self._ballots)
        self.count += 1
        frame, round_.asked = self._send(round_.requests)
        self._open[round_] = None
        try:
            async with trio.open_nursery() as nursery:
                round_.scope = nursery.cancel_scope
                for acceptor, asked in round_.asked.items():
                    nursery.start_soon(self._hear, round_, acceptor, asked)
        finally:
            del self._open[round_]
            for link in round_.links.values():
                link.forget(frame)
        return round_.late

    def _end_rounds(self) -> None:
        """End the rounds in which no call waits any more."""
        for round_ in self._open:
            if not round_.waiting:
                round_.scope.cancel()

    def _send(self, requests: list[Array]) -> tuple[Frame, dict[AcceptorId, Asked]]:
        """Send requests to all acceptors, and tell them what is chosen."""
        most = MAX_FRAME_REQUESTS - len(requests)
        frame = self._cluster.frame([*requests, *self._commits[:most]], self._chosen)
        del self._commits[:most]
        self._chosen = []
        self._tell_by = math.inf
        if self._commits:
            self._tell_soon()
        return frame, {who: link.ask(frame) for who, link in self._cluster.links.items()}

    @trio.lowlevel.enable_ki_protection
    async def _hear(self, round_: _Sent, acceptor: AcceptorId, asked: Asked) -> None:
        """Wait for the answer of an acceptor, and end the round if no call needs another."""
        await asked.answered.wait()
        del round_.asked[acceptor]
        if not asked.turned_away:
            self._count(round_, acceptor, asked)
        elif asked.missed:
            round_.missed.append(acceptor)
        if round_.links is not self._cluster.links:
            self._leave(round_)
        if not round_.waiting:
            round_.scope.cancel()

    def _count(self, round_: _Sent, acceptor: AcceptorId, asked: Asked) -> None:
        """Take the answer of an acceptor: the replies that are not the usual ones, by index."""
        count = len(round_.requests)  # what comes after them are Commits
        replies = {index: reply for index, reply in asked.replies.items() if index < count}
        for index, reply in replies.items():
            call = round_.calls[index]
            assert isinstance(call, Call)
            call.top = max(call.top, getattr(reply, "top", NO_TOP))
        quorums = round_.quorums
        had_quorum = quorums.reached(round_.heard)
        self._go_on(round_.hear(acceptor, replies, asked.again))
        if len(round_.heard) == quorums.fast_quorum and round_.writes:
            self._chosen.append((asked.frame.number, *round_.parted))
            self._tell_soon()
        if not had_quorum and quorums.reached(round_.heard):
            now = trio.current_time()
            took = min(now - round_.began, 8 * self._round_trip)  # one hitch says little
            self._round_trip += (took - self._round_trip) / 8
            round_.due = now + self.patience()
            self._wake_by(round_.due)
        if not self._prompt:
            self._wait_no_longer(round_)

    def _leave(self, round_: _Sent) -> None:
        """Let the calls of a round whose epoch is over begin again in the present one.

        First they hear the answers that are on their way. Only these can tell a put that nobody has
        voted for its proposal (rules R7 and R13).
        """
        if any(round_.links[acceptor].prompt for acceptor in round_.asked):
            round_.due = min(round_.due, trio.current_time() + _LAST_WORDS + self.patience())
            self._wake_by(round_.due)
            return
        for acceptor, asked in round_.asked.items():
            round_.links[acceptor].forget(asked.frame)
        missed = [acceptor for acceptor, asked in round_.asked.items() if asked.missed]
        self._go_on(round_.leave(self._cluster.quorums, round_.missed + missed))

    # --- what is chosen ------------------------------------------------------------------

    def _commit(self, commit: Array) -> None:
        """Tell all acceptors soon that something is chosen. If there is too much, do not (R8)."""
        if len(self._commits) < MAX_PENDING_COMMITS:
            self._commits.append(commit)
            self._tell_soon()

    def _tell_soon(self) -> None:
        """See to it that the acceptors learn what is chosen, if no round tells them."""
        self._tell_by = min(self._tell_by, trio.current_time() + COMMIT_DELAY)
        self._wake_by(self._tell_by)

    def tell_now(self) -> None:
        """Tell the acceptors what is chosen without waiting for a round, for others wait for it."""
        if self._chosen or self._commits:
            self._tell_by = trio.current_time()
            self._wake_by(self._tell_by)

    @trio.lowlevel.enable_ki_protection
    def flush_commits(self) -> None:
        """Write what is chosen to the sockets before this returns. Nobody waits for an answer."""
        if self._chosen or self._commits:
            frame, _ = self._send([])
            for link in self._cluster.links.values():
                link.forget(frame)

    async def send_commits(self) -> None:
        """Tell the acceptors what is chosen. Wait ``COMMIT_PATIENCE`` at most until they know."""
        with trio.move_on_after(COMMIT_PATIENCE):
            while self._commits or self._chosen:
                _, asked = self._send([])
                links, soon = self._cluster.links, trio.current_time() + _LAST_WORDS
                for acceptor, each in asked.items():
                    if links[acceptor].up:  # one that was late may well be there
                        with trio.move_on_at(math.inf if links[acceptor].prompt else soon):
                            await each.answered.wait()

    # --- what takes too long -------------------------------------------------------------

    def patience(self) -> float:
        """Return how many seconds an acceptor may answer later than a quorum does."""
        return LATE + LATE_ROUND_TRIPS * self._round_trip

    @trio.lowlevel.enable_ki_protection
    async def _watch(self) -> None:
        """End what takes too long: calls, pauses, and the wait for the last votes of a round."""
        while True:
            with self._alarm:
                await trio.sleep_forever()
            now = trio.current_time()
            await take_arrivals(tasks=2)  # that of a link, and that of a round
            for call in [call for call in self._calls if call.deadline <= now]:
                self._end(call, Error(self._unavailable(call)))
            for call in [call for call, end in self._pauses.items() if end <= now]:
                self._end_pause(call)
            for round_ in [each for each in self._open if each.due <= now]:
                round_.due = math.inf
                for acceptor in round_.asked:
                    round_.links[acceptor].expect_no_more(self.patience)  # tells `links_changed`
                if round_.waiting and not round_.late:  # that may last: so let other rounds begin
                    round_.late = True
                    self._nursery.start_soon(self._run_rounds)
            self._end_rounds()
            if self._tell_by <= now:
                self.flush_commits()
            moments = [
                self._tell_by,
                *self._pauses.values(),
                *[call.deadline for call in self._calls],
                *[each.due for each in self._open],
            ]
            self._alarm = trio.CancelScope(deadline=min(moments))

    def _wake_by(self, moment: float) -> None:
        """See to it that `_watch` goes on by then."""
        if moment < self._alarm.deadline:
            self._alarm.deadline = moment

    def _wait_no_longer(self, round_: _Sent) -> None:
        """Let the calls of a round go on without the acceptors that have not answered."""
        steps = round_.wait_no_longer()
        self._go_on(steps)
        for call in steps:
            if call in self._pauses:  # it has waited long enough
                self._end_pause(call)

    def links_changed(self) -> None:
        """Find out whom to count on, and whether there is a cluster to ask at all."""
        if self._closed:
            return
        self.refusal = None
        refusal = self._cluster.refusal()
        if refusal is not None:
            self._refuse(refusal)
        links = self._cluster.links.values()
        if links:
            prompt = sum([link.prompt for link in links])
            self._prompt = self._fast and prompt >= self._cluster.quorums.fast_quorum
            for round_ in self._open:
                if not self._prompt:
                    self._wait_no_longer(round_)
                if round_.links is not self._cluster.links:
                    self._leave(round_)
            self._end_rounds()

    def too_late(self, what: str, awaited: str) -> Unavailable:
        """Return the error for a call whose time is up before it has asked anything.

        Args:
            what: the call.
            awaited: what it waited for.
        """
        text = f"{what}: not done within {self._timeout:g} s: it waited for {awaited}"
        absent = self._cluster.absent(())
        return Unavailable(f"{text}; {absent}" if absent else text)

    def _unavailable(self, call: Call) -> Unavailable:
        """Return the error for a call whose time is up. It says what the call waited for."""
        cluster = self._cluster
        text = f"{call.what}: not done within {self._timeout:g} s: "
        if not cluster.links:
            return Unavailable(text + cluster.explain(()))
        for round_ in self._open:
            round_.part(call)
        operation = call.operation
        replied = () if operation is None else operation.replied
        if not cluster.quorums.reached(replied):
            text += cluster.explain(replied)
        else:
            text += "other proposers kept overtaking it"
            if absent := cluster.absent(replied):
                text += f"; {absent}"
        if not isinstance(operation, Proposer | Appender) or operation.maybe is None:
            return Unavailable(text)
        maybe = operation.maybe
        return Unavailable(text, to_entry(*operation.instance, maybe.value), maybe)


def _copy(error: Exception) -> Exception:
    """Return a copy of an error, because each call that raises it adds its own traceback."""
    return type(error)(*error.args)
