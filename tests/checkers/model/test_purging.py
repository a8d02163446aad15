"""The model of purging holds, and needs each of its safeguards."""

from __future__ import annotations

import pytest

from tests.support.purge_bugs import BUGS
from tests.tiers import sample

from .purging import LARGE_SCENARIOS, PURGED, SAFEGUARDS, SCENARIOS, explore_purging


@pytest.mark.parametrize("name", sample(SCENARIOS, ["new", "reads"]))
def test_r9_purging_is_safe(name):
    states, story = explore_purging(SCENARIOS[name])
    assert story is None
    is_forgotten = any(PURGED in dict(each.chosen).values() for each in states)
    assert is_forgotten == (name != "live, replaced"), "only there does nobody delete the key"


@pytest.mark.parametrize("safeguard", sample(SAFEGUARDS, ["keep", "lookup"], rest="release"))
def test_each_safeguard_is_needed(safeguard):
    name, rule = SAFEGUARDS[safeguard]
    _, story = explore_purging((SCENARIOS | LARGE_SCENARIOS)[name], safeguard)
    assert story, f"nothing goes wrong unless {rule}"


def test_each_safeguard_has_a_planted_bug_in_the_real_code():
    assert BUGS.keys() == SAFEGUARDS.keys()
