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
from paxoskv.member.server._pool import Pool
from paxoskv.net.stream import Stream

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
    handle, park = Connection._handle_data, Pool.park

    def is_late(connection: Connection) -> bool:
        identity = connection._host.identity
        ids = [member.id for member in identity.members]
        is_mine = len(ids) >= 3 and ids[(number - 1) % len(ids)] == identity.acceptor
        return is_mine and not _is_simulated()

    async def handle_late(self: Connection, data: bytes) -> bool:
        if data and is_late(self):
            await trio.sleep(LAG)
        return await handle(self, data)

    async def park_unless_late(self: Pool, connection: Connection, stream: Stream) -> bool:
        """The pool cannot wait for one connection, so a late member does without it."""
        return not is_late(connection) and await park(self, connection, stream)

    replace(Connection, "_handle_data", handle_late)
    replace(Pool, "park", park_unless_late)


def delay_member_process(patch, number: int, folder: Path) -> None:
    """Do the same in the members that a test starts as processes, by a file in an empty folder."""
    (folder / "sitecustomize.py").write_text(_SITE.format(file=__file__, number=number))
    patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
