"""In the simulation, wiped volumes cost no write and make no second cluster; planted bugs do."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from paxoskv._base.identity import Epoch, Identity, Member
from paxoskv.client.admin import _reconfigure
from paxoskv.member.founding import replacement
from paxoskv.member.founding.blank import BlankServer
from paxoskv.member.founding.bootstrap import Bootstrap
from paxoskv.member.founding.replacement import Replacement
from paxoskv.member.jobs import abandoned
from paxoskv.member.storage.keys import Keys
from tests.checkers.conftest import Search
from tests.tiers import sample

from .run import simulate
from .volumes import Node

MAX_SEEDS = 400
"""Within how many seeds each bug is found."""

FAULTS = "kill", "power cut"


@pytest.mark.cpu(5)
@pytest.mark.parametrize("work", sample(["volumes", "volumes+restore"], ["volumes"]))
def test_a_seed(work: str) -> None:
    report = simulate(0, 6.0, work=work)
    assert not report.violations
    assert report.outcomes.keys() & {"recovered", "halted"}


@pytest.mark.slow
def test_r10_volumes_are_wiped_at_every_stage() -> None:
    wanted = {"wiped during a bootstrap", "wiped during a replacement", "wiped several"}
    wanted |= {"killed bootstrap", "emptied on advice", "replaced", "recovered", "halted"}
    wanted |= {"killed during a replacement", "killed during a copy", "wiped another during a copy"}
    seen: Counter[str] = Counter()
    for seed in range(MAX_SEEDS):
        report = simulate(seed, work="volumes+restore" if seed % 4 == 3 else "volumes")
        assert not report.violations
        seen += report.outcomes
        if seen.keys() >= wanted:
            return
    pytest.fail(f"the runs covered only {seen}")


@pytest.mark.slow
def test_r13_a_volume_is_mounted_while_its_member_is_being_replaced(search: Search) -> None:
    def find(seed: int) -> bool:
        report = simulate(seed, 8.0, FAULTS, "volumes+mounts")
        assert not report.violations
        wanted = "mounted during a change", "replaced while not mounted", "recovered"
        return all(report.outcomes[each] for each in wanted)

    search(MAX_SEEDS, find)


def a_newcomer_takes_the_id_of_its_predecessor(patch: pytest.MonkeyPatch) -> None:
    join = Node.join

    def broken(self: Node, identity: Identity, epoch: Epoch) -> None:
        ids = {address: id_ for id_, address in epoch.members}
        me = Member(ids.get(self.address, identity.acceptor), self.address)
        join(self, identity._replace(acceptor=me.id, members=(me,)), epoch)

    patch.setattr(Node, "join", broken)


def a_member_serves_once_it_is_prepared(patch: pytest.MonkeyPatch) -> None:
    look = BlankServer._look_for_cluster

    async def broken(self: BlankServer) -> None:
        if self._volume.record:
            self._launch(self._volume.record.cluster)
        await look(self)

    patch.setattr(BlankServer, "_look_for_cluster", broken)


def any_list_is_accepted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "_check_settings", lambda *_: None)
    patch.setattr(BlankServer, "_may_store", lambda self, _: self._volume.record is None)


def a_newcomer_asks_nobody_whether_it_is_reached(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replacement, "_is_majority", lambda _: True)


def a_newcomer_is_added_beside_its_predecessor(patch: pytest.MonkeyPatch) -> None:
    async def broken(client: Any, _: bytes, newcomer: Member, _report: object) -> Epoch:
        async def plan(epoch: Epoch) -> Epoch:
            return Epoch(epoch.number + 1, epoch.members, (*epoch.members, newcomer))

        return await _reconfigure(client, plan)

    patch.setattr(replacement, "replace_member", broken)


def a_replacement_is_not_resumed(patch: pytest.MonkeyPatch) -> None:
    attempt = Replacement._attempt

    async def broken(self: Replacement, rng: Any) -> None:
        if not self._host.membership.epoch.coming:
            await attempt(self, rng)

    patch.setattr(Replacement, "_attempt", broken)
    patch.setattr(abandoned, "ABANDONED_AFTER", math.inf)  # or the other members would resume it


def a_newcomer_is_ready_in_the_joint_epoch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replacement, "problem", lambda _: None)


def a_restart_makes_a_newcomer_filled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Keys, "write_filled", lambda *_, **__: None)


def a_founding_is_not_resumed(patch: pytest.MonkeyPatch) -> None:
    choose = Bootstrap._choose_record

    def broken(self: Bootstrap, standings: Any) -> Any:
        return choose(self, {at: each._replace(record=None) for at, each in standings.items()})

    patch.setattr(Bootstrap, "_choose_record", broken)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "finding"),
    [
        (a_newcomer_takes_the_id_of_its_predecessor, "is refused|has only|had told|is lost"),
        (a_member_serves_once_it_is_prepared, "serves before all members are prepared"),
        (any_list_is_accepted, "serves a second cluster"),
        (a_newcomer_asks_nobody_whether_it_is_reached, "has its volume is evicted"),
        (a_newcomer_is_added_beside_its_predecessor, "other addresses"),
        (a_replacement_is_not_resumed, "never become ready"),
        (a_newcomer_is_ready_in_the_joint_epoch, "is ready, but|a majority was always ready"),
        (a_restart_makes_a_newcomer_filled, "is ready, but lacks"),
        (a_founding_is_not_resumed, "makes no cluster"),
    ],
)
def test_a_planted_bug_is_found(
    bug: Callable[[pytest.MonkeyPatch], None],
    finding: str,
    monkeypatch: pytest.MonkeyPatch,
    search: Search,
) -> None:
    def find(seed: int) -> object:
        return re.search(finding, str(simulate(seed, 8.0, FAULTS, "volumes").violations))

    bug(monkeypatch)
    search(MAX_SEEDS, find)
