"""Bugs in how blank members found a cluster, and replace members that have lost their volumes."""

from __future__ import annotations

import math

from paxoskv._base.identity import Epoch
from paxoskv.client.admin import _reconfigure
from paxoskv.member import founding
from paxoskv.member.founding.blank import BlankServer
from paxoskv.member.founding.bootstrap import Bootstrap
from paxoskv.member.founding.replacement import Replacement
from paxoskv.member.jobs import abandoned
from paxoskv.member.storage.keys import Keys
from tests.checkers.chaos.broken_member import reusing_the_id
from tests.checkers.simulation.volumes import Node
from tests.support.breaks import replacement

from .table import CRASHES, Runs, bug

VOLUMES = Runs("volumes", 8.0, CRASHES, brief=False, seeds=400)

_ANY_SETTINGS = replacement(Bootstrap, "_check_settings", lambda *_: None)
_NO_OTHER_MEMBER_RESUMES = replacement(abandoned, "ABANDONED_AFTER", math.inf)


@bug(Node, "join", VOLUMES, "is refused|has only|had told|is lost")
def a_newcomer_takes_the_id_of_its_predecessor(right):
    return reusing_the_id(right)


@bug(BlankServer, "_look_for_cluster", VOLUMES, "serves before all members are prepared")
def a_member_serves_once_it_is_prepared(right):
    async def broken(self):
        if self._volume.record:
            self._launch(self._volume.record.cluster)
        await right(self)

    return broken


@bug(BlankServer, "_may_store", VOLUMES, "serves a second cluster", needs=_ANY_SETTINGS)
def any_list_is_accepted(_):
    return lambda self, _: self._volume.record is None


@bug(founding.replacement, "_is_majority", VOLUMES, "has its volume is evicted")
def a_newcomer_asks_nobody_whether_it_is_reached(_):
    return lambda _: True


@bug(founding.replacement, "replace_member", VOLUMES, "other addresses")
def a_newcomer_is_added_beside_its_predecessor(_):
    async def broken(client, _, newcomer, _report):
        async def plan(epoch):
            return Epoch(epoch.number + 1, epoch.members, (*epoch.members, newcomer))

        return await _reconfigure(client, plan)

    return broken


@bug(Replacement, "_attempt", VOLUMES, "never become ready", needs=_NO_OTHER_MEMBER_RESUMES)
def a_replacement_is_not_resumed(right):
    async def broken(self, rng):
        if not self._host.membership.epoch.coming:
            await right(self, rng)

    return broken


@bug(Replacement, "problem", VOLUMES, "is ready, but|a majority was always ready")
def a_newcomer_is_ready_in_the_joint_epoch(_):
    return lambda _: None


@bug(Keys, "write_filled", VOLUMES, "is ready, but lacks")
def a_restart_makes_a_newcomer_filled(_):
    return lambda *_, **__: None


@bug(Bootstrap, "_choose_record", VOLUMES, "makes no cluster")
def a_founding_is_not_resumed(right):
    return lambda self, standings: right(
        self, {at: each._replace(record=None) for at, each in standings.items()}
    )
