"""``python -m tests.checkers.chaos.broken_bank NAME MODULE ...``: runs a module with a planted bug.

The simulation (`tests.checkers.simulation`) plants these bugs of transactions as well.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from paxoskv.client.features import atomic_reads
from paxoskv.intents import Intent
from paxoskv.locks import Fence
from paxoskv.member.backup import online
from paxoskv.transactions._transaction import _Transaction
from tests.checkers.linearizability.transactions import HALF, LOST, NO_ORDER, TORN
from tests.support.breaks import applied, replacement

from . import bank, stalls


async def _always(*_: object) -> bool:
    await trio.lowlevel.checkpoint()
    return True


async def _nothing(*_: object) -> dict[str, object]:
    await trio.lowlevel.checkpoint()
    return {}


async def _at_once(_: Any, work: Callable[[], Awaitable[object]]) -> bool:
    await work()
    return True


BUGS = {
    "there is no step 3": (
        replacement(_Transaction, "_is_unchanged", _always),
        f"^({NO_ORDER}|in a snapshot, )",
    ),
    "members ignore the record": (
        replacement(Intent, "is_partner", lambda *_: False),
        f"^({HALF}|{LOST})",
    ),
    "a backup does not pause": (
        replacement(online, "while_paused", _at_once),
        "backup has half a transfer",
    ),
    "a fence always holds": (replacement(Fence, "holds", lambda *_: True), f"^{NO_ORDER}"),
    "get_many ignores what changes between its passes": (
        replacement(atomic_reads, "_steps", _nothing),
        f"^{TORN}",
    ),
}
"""Each patch, and a regular expression for the problem that the run must report."""

if __name__ == "__main__":
    # So one short run has many snapshots, and many transactions that are half written.
    stalls.DELAYED, bank.STEPS["audit"] = 0.5, bank.STEPS["transfer"]
    with applied(BUGS[sys.argv.pop(1)][0]):
        runpy.run_module(sys.argv.pop(1), run_name="__main__")
