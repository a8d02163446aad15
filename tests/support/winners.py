"""Members that remember no winner, and a write whose replies come too late."""

from __future__ import annotations

import trio

from paxoskv.limits import DEFAULT_KEEP
from paxoskv.paxos.winners import Winners

DROPPED = DEFAULT_KEEP + 4
"""After so many writes, the members have dropped the first."""

ONE_WAY = 0.5
"""The seconds between a delayed client and the members."""


def forget_winners(monkeypatch, members=None):
    """Let these members, or all, answer from an empty table, as they do after a restart."""
    of = Winners.of
    tables = None if members is None else [member.host.winners for member in members]
    monkeypatch.setattr(
        Winners, "of", lambda self, at: None if tables is None or self in tables else of(self, at)
    )


async def overtake(members, kv, write, rival, *, arrives=True):
    """Return ``await write()``. Its replies are lost, and ``rival()`` runs before it is resent.

    Args:
        kv: the client of the write.
        arrives: whether the members get the first copy, before the rival begins.
    """

    async def interfere():
        await trio.sleep((1.1 if arrives else 0.1) * ONE_WAY)
        await rival()
        await trio.sleep(0.05)  # the rival's last commit
        for member in members:
            member.distances.clear()
            member.cut()

    await trio.sleep(0.1)
    for member in members:
        member.set_distance(kv, ONE_WAY)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(interfere)
        try:
            return await write()
        except Exception as error:  # noqa: BLE001 - raised outside the nursery, without a group
            failure = error
    raise failure
