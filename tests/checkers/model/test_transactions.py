"""Transactions keep rule R14 in every interleaving, and each safeguard of theirs is needed."""

from __future__ import annotations

from typing import Final

import pytest

from tests.tiers import sample

from .transactions import (
    HALF,
    LARGE_TRANSACTIONS,
    NO_ORDER,
    TORN,
    TRANSACTIONS,
    Flaw,
    explore_transactions,
)

FOUND: Final = {
    Flaw.A_READ_TAKES_THE_OLD_VALUE_OF_AN_INTENT: ("two readers", NO_ORDER),
    Flaw.AN_UPDATE_DOES_NOT_WAIT: ("an update", NO_ORDER),
    Flaw.COMPARED_KEYS_ARE_NOT_READ_AGAIN: ("write skew", NO_ORDER),
    Flaw.WRITTEN_KEYS_ARE_NOT_READ_AGAIN: ("a set with a gap", NO_ORDER),
    Flaw.AN_ATTEMPT_DECIDES_WITHOUT_ITS_CALLER: ("a caller that gives up", NO_ORDER),
    Flaw.THE_RECORD_IS_DELETED_WITH_THE_NEW_VALUES: ("two members", NO_ORDER),
    Flaw.A_DROPPED_DECISION_COUNTS_AS_LOST: ("a dropped record", NO_ORDER),
    Flaw.SETTLE_ONLY_LOOKS: ("a caller that gives up", NO_ORDER),
    Flaw.A_SINGLE_WRITE_WINS_BELOW_A_SET: ("a single key", NO_ORDER),
    Flaw.A_MEMBER_DELETES_A_RECORD_TOO_SOON: ("two members", NO_ORDER),
    Flaw.A_MEMBER_ABORTS_WITHOUT_A_TOMBSTONE: ("two members", HALF),
    Flaw.A_MEMBER_IGNORES_THE_RECORD: ("two members", NO_ORDER),
    Flaw.ANY_RECORD_COUNTS: ("one slot for two", HALF),
    Flaw.A_MEMBER_DOES_NOT_READ_THE_KEY_AGAIN: ("a member that lags", NO_ORDER),
    Flaw.THE_PAUSE_IS_NOT_READ_AGAIN: ("a backup", NO_ORDER),
    Flaw.THE_FIRST_TRANSACTION_IS_NOT_ANNOUNCED: ("a backup", NO_ORDER),
    Flaw.A_BACKUP_OUTLASTS_ITS_PAUSE: ("a backup", NO_ORDER),
    Flaw.A_SLOT_IS_TAKEN_ABOVE_AN_OPEN_RECORD: ("one slot for two", NO_ORDER),
    Flaw.THE_FENCE_IS_NOT_READ_AGAIN: ("a fence", NO_ORDER),
    Flaw.GET_MANY_TAKES_NO_MARKS: ("get_many", TORN),
    Flaw.GET_MANY_TAKES_NO_THIRD_PASS: ("get_many", TORN),
    Flaw.GET_MANY_IGNORES_AN_INTENT_OF_ITS_FIRST_PASS: ("get_many", TORN),
    Flaw.GET_MANY_IGNORES_THE_TRANSACTIONS_THAT_A_KEY_MOVES_PAST: ("get_many and a chain", TORN),
}
"""For each flaw, a scene that finds it, and what is wrong there first."""

SCENES: Final = TRANSACTIONS | LARGE_TRANSACTIONS
COSTLY: Final = "a dropped record", "get_many and a chain"
SOON_FOUND: Final = [each for each in Flaw if FOUND[each][0] not in COSTLY]


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(SCENES, TRANSACTIONS, rest="release"))
def test_r14_holds_in_every_state(name: str) -> None:
    count, violation = explore_transactions(SCENES[name])
    assert violation is None
    assert count > 1000


@pytest.mark.heavy
@pytest.mark.parametrize("flaw", sample(Flaw, SOON_FOUND, rest="release"))
def test_r14_needs_each_safeguard(flaw: Flaw) -> None:
    scene, wrong = FOUND[flaw]
    _, violation = explore_transactions(SCENES[scene], flaw)
    assert (violation or "").startswith(wrong)
