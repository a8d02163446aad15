"""Blocking writers that make one call at a time, so that their writes can bypass trio.

A direct write needs a key that nobody else is writing. So most keys are a writer's own, or new. The
few shared ones make its cache stale, and trio must then continue the write. Ctrl-C interrupts some
writes, and an interrupted set is repeated twice. All calls are part of the history.
"""

from __future__ import annotations

import gc
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, cast

from paxoskv import KV, OutcomeLost, Unavailable, sync
from paxoskv._bridge import direct_writes
from paxoskv._bridge.direct_writes import DirectCalls
from paxoskv.client.rounds._distances import Distances
from tests.checkers.linearizability.history import Outcome, Recorder

from .workload import Workload

PREFIX = "g.direct."  # limited certificates may write it, and prefix watches see it
KEYS = 4
"""How many keys each writer has of its own, and how many all of them share."""

CALLS = {"put": 5, "set": 3, "create": 2, "delete": 2, "latest": 1}

ENDS = WON, CONTINUED, INTERRUPTED = "writes", "writes continued", "writes interrupted"
"""What may become of a write whose first round has left the caller's thread."""

DELAYS = 0.001, 0.003, 0.01, 0.03
"""Within so many seconds comes Ctrl-C: while the write is sent, awaited, or continued."""

SHARED = 0.08
"""How many calls go to a shared key."""

had: set[str] = set()
"""The ``ENDS`` that writes of this process have had."""


def _is_time_for(end: str, rng: Random) -> bool:
    """Draw whether to bring an end about. The first one comes soon, because the run waits."""
    return rng.random() < (0.1 if end in had else 0.4)


def intercept(note: Callable[[str], object], rng: Random, wait: float) -> None:
    """Lose some direct Accepts of this process, and report how each direct write has ended.

    A fault of the nemesis seldom begins during a direct write, and after that, writes use trio.

    Args:
        wait: for how many seconds such a write waits for a quorum.
    """
    write, send, thread = DirectCalls.write, DirectCalls._send, threading.local()

    def lossy(calls: DirectCalls, connections: Any) -> Any:
        unreached = getattr(thread, "unreached", None)
        return send(calls, [each for each in connections if each.acceptor != unreached])

    def noted(calls: DirectCalls, begun: Any, timeout: float | None) -> bool | None:
        end, members = INTERRUPTED, [*calls._client.cluster.links]
        try:
            if members and _is_time_for(CONTINUED, rng):
                thread.unreached = rng.choice(members)
            end = WON if (has_won := write(calls, begun, timeout)) else CONTINUED
            return has_won
        finally:
            thread.unreached = None
            if begun.number:
                note(end)
                had.add(end)

    cast("Any", DirectCalls).write, cast("Any", DirectCalls)._send = noted, lossy
    vars(direct_writes).update(SILENCE_TIMEOUT=wait, SLOW=wait)  # round trips are long here
    # Only direct writes ask this. With unequal latencies, there would be none.
    cast("Any", Distances).is_fast_best = property(lambda _: True, lambda *_: None)


class _InterruptedError(Exception):
    """Takes the place of ``KeyboardInterrupt``, which would end the process."""


class _Interrupted:
    """Makes the calls of a client in the main thread, where trio waits until Ctrl-C ends them."""

    def __init__(self, kv: sync.KV, rng: Random) -> None:
        self._kv, self._rng = kv, rng

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method, errors = getattr(self._kv, name), [KeyboardInterrupt]

        def interrupt(_: int, frame: Any) -> None:
            if errors and frame.f_globals is not globals():  # here, the result would be lost
                raise errors.pop()

        async def call(*args: Any, **options: Any) -> Any:
            delay = self._rng.choice(DELAYS) * self._rng.uniform(0.01, 1)
            signal.signal(signal.SIGALRM, interrupt)
            gc.disable()  # the finalizers of other tasks must not be interrupted
            try:
                signal.setitimer(signal.ITIMER_REAL, delay, 0.001)
                return method(*args, **options)
            except KeyboardInterrupt:
                raise _InterruptedError from None
            finally:
                errors.clear()
                signal.setitimer(signal.ITIMER_REAL, 0)
                gc.enable()

        return call


class DirectWriter(Workload):
    """One such writer. ``kv`` is the adapter of a sync client that makes no other calls."""

    def __init__(self, kv: KV, recorder: Recorder, name: str, rng: Random) -> None:
        super().__init__(recorder, name, rng, lambda: f"{PREFIX}{name}.{rng.randrange(KEYS)}")
        self._client, self.cancelled, self.tolerated = cast("Any", kv), 0, (_InterruptedError,)

    async def step(self) -> None:
        """Make one call, and the repeats of a set that Ctrl-C was meant to interrupt."""
        rng, key, kv = self._rng, self._key(), self._client
        (call,) = rng.choices([*CALLS], [*CALLS.values()])
        if rng.random() < SHARED:
            key = f"{PREFIX}shared.{rng.randrange(KEYS)}"
        elif call == "set" and rng.random() < 0.3:
            key = f"{key}.{next(self._steps)}"
        ver, value = self._known.get(key, -1) + 1, self._value()
        clients = [kv]
        if _is_time_for(INTERRUPTED, rng):
            call = "set" if rng.random() < 0.7 else call
            clients = [_Interrupted(kv._kv, rng), *[kv, kv] * (call == "set")]
        for self.kv in clients:
            await (self._win(key, ver, value) if call == "set" else self.make(call, key))

    async def put_in_child(self) -> None:
        """Fork, perhaps during a direct write, and let the child write with the same client."""
        key, value = self._key(), self._value()
        operation = self._recorder.invoke("put", key, val=value)

        def put(inherited: sync.KV) -> None:
            with suppress(Unavailable, OutcomeLost, *self.tolerated):
                self._recorder.complete(operation, Outcome.OK, inherited.put(key, value))

        await self._client.in_child(put)

    def _session(self) -> str:
        return self._name  # `kv` is always the same client
