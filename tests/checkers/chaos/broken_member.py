"""``python -m tests.checkers.chaos.broken_member NAME start ...``: a member with a planted bug."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from paxoskv._base.identity import Epoch, Identity, Member
from paxoskv.member.founding import blank
from paxoskv.member.founding.volume import DiskVolume
from paxoskv.member.monitoring._health import Health
from paxoskv.paxos.winners import Winners
from paxoskv.wire.messages import Readiness

from .acceptor import run
from .features import Feature


class Break(NamedTuple):
    """A bug, words of the problem that the run must report, and the feature that it needs."""

    plant: Callable[[], None]
    wrong: str
    feature: Feature = Feature.VOLUMES


def _reuse_the_id() -> None:
    join = DiskVolume.join

    def broken(self: DiskVolume, identity: Identity, epoch: Epoch) -> None:
        ids = {address: id_ for id_, address in epoch.members}
        me = Member(ids[identity.address], identity.address)
        join(self, identity._replace(acceptor=me.id, members=(me,)), epoch)

    DiskVolume.join = broken


def _join_without_a_quorum() -> None:
    async def broken(client: Any) -> Epoch:
        await client.cluster.known()
        return client.cluster.epoch

    async def join_any(self: blank.BlankServer) -> None:
        for address, remote in zip(self._listed, self._remotes, strict=True):
            if not isinstance(await self._greeting(remote), str):
                # A client believes its only seed.
                self._listed, self._remotes = (address,), [remote]
                break
        await join(self)

    join = blank.BlankServer._join
    blank.BlankServer._join, blank.current_epoch = join_any, broken


def _hide_the_progress() -> None:
    Health.readiness = lambda self: Readiness(self.problem() or "")


def _bypass_the_log() -> None:
    sys.stderr.write("plain text\n")


def _name_a_false_winner() -> None:
    of = Winners.of
    Winners.of = lambda *args: (winner := of(*args)) and winner._replace(proposer=b"x" * 16)


BREAKS = {
    "it names a false winner": Break(_name_a_false_winner, "nobody proposed", Feature.LATE_WRITES),
    "it hides its progress": Break(_hide_the_progress, "shows a newcomer wrongly"),
    "it bypasses its log": Break(_bypass_the_log, "a malformed line"),
    "it takes the id of its predecessor": Break(_reuse_the_id, "has forgotten its votes"),
    "it joins without a quorum": Break(_join_without_a_quorum, "after the loss of a majority"),
}

if __name__ == "__main__":
    BREAKS[sys.argv.pop(1)].plant()
    run()
