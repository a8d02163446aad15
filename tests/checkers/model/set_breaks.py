"""Planted bugs in exclusive sets, in their repeats, and in ``settle``."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from paxoskv.paxos import outcomes
from paxoskv.paxos.appender import Appender
from paxoskv.paxos.inquirer import Inquirer
from paxoskv.paxos.messages import NOBODY, Ballot, Compacted
from paxoskv.paxos.operation import VERSION, Indeterminate, Known
from paxoskv.paxos.outcomes import Unreported
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.prospects import Prospects
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.tops import Tops
from tests.paxos.setting import SettingClient
from tests.support.breaks import Break, replaces

BREAKS: Final[dict[str, Break]] = {}
"""The bugs, by names that begin with the rule."""

_replaces = partial(replaces, BREAKS)


@_replaces(Inquirer, "_on_free_choice")
def _r11_an_inquirer_proposes_its_own_value(_: Any) -> Any:
    return Proposer._on_free_choice


@_replaces(SettingClient, "_looked_up")
def _r11_a_settle_ignores_its_look_up(right: Any) -> Any:
    return lambda self, user, latest: right(self, user, None)


@_replaces(outcomes, "outcome_of_set")
def _r11_a_set_in_doubt_makes_no_inquiry(right: Any) -> Any:
    def broken(key: str, own: Known, found: Any, decision: Any, *, is_in_doubt: bool) -> Any:
        if isinstance(found, Indeterminate):
            return Compacted(*found.latest, found.latest.ver, NOBODY)
        return right(key, own, found, decision, is_in_doubt=is_in_doubt)

    return broken


@_replaces(Unreported, "claim")
def _r11_a_win_is_inherited_twice(right: Any) -> Any:
    def broken(self: Unreported, key: str, own: Known, winner: Any) -> Any:
        if attempts := self.versions.get((key, own[VERSION])):
            attempts.heir = None
        return right(self, key, own, winner)

    return broken


@_replaces(Unreported, "claim")
def _r11_a_repeat_inherits_nothing(_: Any) -> Any:
    return lambda self, key, own, winner: winner == own[1:3]


@_replaces(Unreported, "claim")
def _r11_a_repeat_inherits_the_win_of_a_rival(right: Any) -> Any:
    def broken(self: Unreported, key: str, own: Known, winner: Any) -> Any:
        return (self.is_repeat(key, own) and winner[0] != own[1]) or right(self, key, own, winner)

    return broken


@_replaces(Unreported, "on_interrupt")
def _r11_a_cancelled_set_is_forgotten(_: Any) -> Any:
    return lambda self, key, own, *, may_have_written: None


@_replaces(Unreported, "on_timeout")
def _r11_the_error_of_a_repeat_overlooks_the_first_attempt(right: Any) -> Any:
    return lambda self, key, own, **known: right(self, key, own, **known) and False


@_replaces(Unreported, "give_back")
def _r11_a_win_that_nobody_has_heard_is_forgotten(_: Any) -> Any:
    return lambda self, key, won: None


@_replaces(Unreported, "_judge")
def _r11_a_forgotten_winner_counts_as_a_rival(right: Any) -> Any:
    return lambda self, key, own, winner: right(self, key, own, winner or NOBODY)


@_replaces(Appender, "_look_up")
def _r7_a_version_is_admitted_without_a_look_up(_: Any) -> Any:
    def broken(self: Appender) -> Any:
        self._tops.admit(self.instance.ver)
        self._proposer.overtaken = False
        return self._proposer.ask()

    return broken


@_replaces(Tops, "admit")
def _r7_a_look_up_admits_nothing(_: Any) -> Any:
    return lambda self, ver: None


@_replaces(Prospects, "sent_at")
def _r7_an_abandoned_proposal_stays_ruled_out_when_it_is_sent_again(right: Any) -> Any:
    def broken(self: Prospects, ballot: Ballot) -> None:
        if not self.is_abandoned:
            right(self, ballot)

    return broken


@_replaces(Appender, "enter")
def _r13_6_an_abandoned_proposal_goes_on_with_the_state_of_an_earlier_epoch(right: Any) -> Any:
    def broken(self: Appender, quorums: Quorums) -> None:
        right(self, quorums)
        self._proposer.quorums = quorums

    return broken


@_replaces(Proposer, "enter")
def _r13_6_an_abandoned_proposal_stays_ruled_out_in_a_later_epoch(right: Any) -> Any:
    def broken(self: Proposer, quorums: Quorums) -> None:
        was_abandoned = self.prospects.is_abandoned
        right(self, quorums)
        self.prospects.is_beaten = was_abandoned

    return broken
