"""``python -m tests.release.large_model SEED``: explore one system at full size.

All of them would take many hours, so the seed draws one for each release. A seed is replayed until
its step passes, so it draws only among the systems that are expected to stay within the limits.
"""

from __future__ import annotations

import os
import resource
import shlex
import sys
import time
from random import Random
from threading import Thread
from typing import Final, NoReturn

from paxoskv.limits import KIB, MIB
from tests.checkers.model.configs import FITTING, LARGE
from tests.checkers.model.explore import explore

MAX_MEMORY_BYTES: Final = 4096 * MIB

MAX_CPU_SECONDS: Final = 600.0
"""Not the time on the clock, because the step has the lowest priority, and may wait for a CPU."""

_POLL: Final = 0.1  # seconds


def _exceeded_limit() -> str | None:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if peak * (1 if sys.platform == "darwin" else KIB) > MAX_MEMORY_BYTES:
        return f"{MAX_MEMORY_BYTES // MIB} MiB of memory"
    if time.process_time() > MAX_CPU_SECONDS:
        return f"{MAX_CPU_SECONDS:.0f} s of CPU time"
    return None


def _enforce_limits(name: str) -> NoReturn:
    """End the process once it exceeds a limit.

    macOS ignores ``RLIMIT_AS``, and after a ``MemoryError`` even the message may lack memory.
    """
    while (limit := _exceeded_limit()) is None:
        time.sleep(_POLL)
    print(
        f"The model {name!r} is too large: it needs more than {limit}, so it was not checked.\n"
        "Remove it from FITTING in tests/checkers/model/configs.py, and repeat the step, which "
        "then draws another. To explore it without these limits:\n"
        f"    python -m tests.checkers.model --only {shlex.quote(name)}",
        file=sys.stderr,
        flush=True,
    )
    os._exit(1)


def check(name: str) -> None:
    """Explore all states of a system. Exit with 1 if something is wrong, or it is too large."""
    Thread(target=_enforce_limits, args=(name,), daemon=True).start()
    found = explore(LARGE[name], tell=lambda count: print(f"{name}: {count} states …"))
    print(f"{name}: {found.states} states in {found.seconds:.1f} s")
    if not found.complete:
        sys.exit(found.violation or "it has more states than were explored")


if __name__ == "__main__":
    check(Random(int(sys.argv[1])).choice(FITTING))
