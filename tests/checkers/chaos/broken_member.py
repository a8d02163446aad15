"""``python -m tests.checkers.chaos.broken_member NAME start ...``: a member with a planted bug."""

from __future__ import annotations

import sys
from typing import Any, NamedTuple

from paxoskv._base.identity import Epoch, Identity, Member
from paxoskv.member.founding import blank
from paxoskv.member.founding.volume import DiskVolume
from paxoskv.member.monitoring._health import Health
from paxoskv.paxos.winners import Winners
from paxoskv.wire.messages import Readiness
from tests.support.breaks import Break, applied, replacement

from . import acceptor
from .features import Feature


class Bug(NamedTuple):
    """A patch, words of the problem that the run must report, and the feature that it needs."""

    patch: Break
    wrong: str
    feature: Feature = Feature.VOLUMES


def reusing_the_id(join: Any) -> object:
    """Make a ``join`` that gives a newcomer the id of the member that had its address."""

    def broken(self: Any, identity: Identity, epoch: Epoch) -> None:
        ids = {address: id_ for id_, address in epoch.members}
        me = Member(ids.get(identity.address, identity.acceptor), identity.address)
        join(self, identity._replace(acceptor=me.id, members=(me,)), epoch)

    return broken


async def _any_epoch(client: Any) -> Epoch:
    await client.cluster.known()
    return client.cluster.epoch


def _joining_any(join: Any) -> object:
    async def broken(self: blank.BlankServer) -> None:
        for address, remote in zip(self._listed, self._remotes, strict=True):
            if not isinstance(await self._greeting(remote), str):
                # A client believes its only seed.
                self._listed, self._remotes = (address,), [remote]
                break
        await join(self)

    return broken


def _after_plain_text(right: Any) -> object:
    def broken() -> None:
        sys.stderr.write("plain text\n")
        right()

    return broken


def _false_winner(of: Any) -> object:
    return lambda *args: (winner := of(*args)) and winner._replace(proposer=b"x" * 16)


_ANY_EPOCH = replacement(blank, "current_epoch", _any_epoch)

BUGS = {
    "it names a false winner": Bug(
        Break(Winners, "of", _false_winner), "nobody proposed", Feature.LATE_WRITES
    ),
    "it hides its progress": Bug(
        replacement(Health, "readiness", lambda self: Readiness(self.problem() or "")),
        "shows a newcomer wrongly",
    ),
    "it bypasses its log": Bug(Break(acceptor, "run", _after_plain_text), "a malformed line"),
    "it takes the id of its predecessor": Bug(
        Break(DiskVolume, "join", reusing_the_id), "has forgotten its votes"
    ),
    "it joins without a quorum": Bug(
        Break(blank.BlankServer, "_join", _joining_any, needs=_ANY_EPOCH),
        "after the loss of a majority",
    ),
}

if __name__ == "__main__":
    with applied(BUGS[sys.argv.pop(1)].patch):
        acceptor.run()
