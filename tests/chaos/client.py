"""One client process: ``python -m tests.chaos.client NAME HISTORY SEED ADDRESS...``.

It calls and holds locks until SIGTERM, and ends its last calls. Then it says goodbye: it must get
the lock once more, and a write must succeed.
"""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path
from random import Random

import trio

from paxoskv import leases, open_kv
from tests.linearizability.history import Recorder, append_to

from .holder import Holder, Skew
from .workload import HOT, Workload

TASKS = 3
TIMEOUT = 0.8
"""Seconds that a call may take."""

PAUSE = 0.01
"""Seconds between two calls of a task, at most."""

TTLS = 0.3, 0.6
"""Seconds for which locks stay with a holder that is stopped or killed."""

SPEEDS = 0.91, 1.0, 1.1
"""Of its clock. Those of the acceptors are right, so it has all the difference that is allowed."""

EPOCH = 2.0
"""Seconds after which new keys are used, and what was written to the old ones must stay."""


async def run(name: str, history: Path, seed: int, addresses: list[str]) -> None:
    rng = Random(seed)
    skew = Skew(rng.uniform(0, 1000), rng.choice(SPEEDS))
    leases.now = lambda: skew.shown(time.monotonic())

    def key() -> str:
        if rng.random() < 0.6:
            return rng.choice(HOT)
        return f"e{int(time.monotonic() // EPOCH):09}.{rng.randrange(3)}"

    with (
        trio.open_signal_receiver(signal.SIGTERM) as signals,
        append_to(history) as write,
        append_to(history.with_suffix(".holds")) as write_hold,
    ):
        recorder = Recorder(name, time.monotonic, write)
        workload = Workload(recorder, name, rng, key)
        async with open_kv(addresses, timeout=TIMEOUT) as workload.kv:
            holder = Holder(workload.kv, name, time.monotonic, skew, write_hold)
            stopping = False

            async def hold() -> None:
                while not stopping:
                    await holder.step(rng, TTLS)

            async def work() -> None:
                while not stopping:
                    await workload.step()
                    await trio.sleep(rng.uniform(0, PAUSE))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(hold)
                for _ in range(TASKS):
                    nursery.start_soon(work)
                await anext(signals)
                stopping = True
            while not await holder.lock(ttl=2 * TIMEOUT, seconds=0):
                pass
            while not await workload.put("goodbye"):
                pass


if __name__ == "__main__":
    trio.run(run, sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
