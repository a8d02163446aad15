"""Let one member of each cluster get every frame late.

A call returns as soon as a quorum has answered. A test that then looks at *all* members has a race,
which it nearly always wins on an idle machine. With this lag, it loses every time.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import trio

from paxoskv.member.server._connection import Connection

LAG = 0.05
"""In seconds."""

_REAL_CLOCKS = "trio._core._run", "paxoskv._bridge.clock"

_SITE = """\
import runpy, sys
if {{"serve", "start"}} & {{*sys.orig_argv}}:
    runpy.run_path({file!r})["delay_member"](setattr, {number})
"""


def _is_simulated() -> bool:
    """Return whether the test has a clock of its own. It then sets all delays itself."""
    clock = trio.lowlevel.current_clock()
    return type(clock).__module__ not in _REAL_CLOCKS and not hasattr(clock, "replaces_real_time")


def delay_member(replace: Callable[[object, str, object], None], number: int) -> None:
    """Delay that member, counted from 1, in this process. Clusters of one or two need everyone."""
    handle = Connection._handle_data

    async def handle_late(self: Connection, data: bytes, nursery: trio.Nursery) -> bool:
        identity = self._host.identity
        ids = [member.id for member in identity.members]
        is_mine = len(ids) >= 3 and ids[(number - 1) % len(ids)] == identity.acceptor
        if data and is_mine and not _is_simulated():
            await trio.sleep(LAG)
        return await handle(self, data, nursery)

    replace(Connection, "_handle_data", handle_late)


def delay_member_process(patch, number: int, folder: Path) -> None:
    """Do the same in the members that a test starts as processes, by a file in an empty folder."""
    (folder / "sitecustomize.py").write_text(_SITE.format(file=__file__, number=number))
    patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
