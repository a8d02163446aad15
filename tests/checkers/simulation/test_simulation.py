"""The simulation finds nothing wrong with the code, but finds what is broken on purpose."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from .breaks import BREAKS
from .operators import CHANGES
from .run import simulate

MAX_SEEDS = 150
"""Within how many seeds each break is found."""

FIRST_SEEDS = {
    "r1_the_word_comes_before_the_disk": 1,
    "r1_reads_rest_on_nothing": 6,
    "r2_a_promise_does_not_tell_the_vote": 2,
    "r3_a_vote_below_the_promise": 2,
    "r3_two_proposals_get_a_vote_at_one_ballot": 1,
    "r4_nothing_obliges": 2,
    "r4_a_majority_is_enough_at_ballot_0": 2,
    "r5_proposals_of_one_client_have_the_same_id": 3,
    "r6_a_get_believes_a_minority": 6,
    "r6_a_get_from_memory": 1,
    "r7_a_put_ignores_the_tops": 58,
    "r7_a_put_is_given_up_too_early": 3,
    "r8_a_commit_goes_by_the_version_alone": 7,
    "r8_the_proposal_of_a_cancelled_call_counts_as_chosen": 28,
    "r8_what_is_chosen_is_not_heard": 3,
    "r8_what_is_chosen_is_forgotten_with_the_journal": 4,
    "r9_dead_keys_are_forgotten": 1,
    "r9_the_floor_is_not_saved": 2,
    "r9_a_dropped_version_counts_as_new": 1,
    "r9_a_replay_keeps_as_many_versions_as_today": 24,
    "r10_votes_are_counted_by_their_order": 0,
    "r10_an_acceptor_adopts_the_cluster_that_most_addresses_lead_to": 1,
    "r11_a_settle_takes_any_value_for_its_own": 12,
    "r11_the_same_value_of_another_client_is_an_error": 1,
    "r13_1_a_frame_of_an_earlier_epoch_is_answered": 4,
    "r13_1_the_epoch_is_not_in_the_journal": 4,
    "r13_1_the_epoch_is_not_in_the_rows": 4,
    "r13_2_a_change_begins_without_being_chosen": 2,
    "r13_3_the_old_members_alone_are_a_quorum": 2,
    "r13_4_votes_are_not_settled": 4,
    "r13_4_the_trail_is_ignored": 2,
    "r13_4_a_gap_in_the_trail_is_ignored": 14,
    "r13_4_floors_are_not_copied": 4,
    "r13_4_what_newcomers_learn_is_not_durable": 4,
    "r13_4_what_newcomers_learn_is_not_in_the_journal": 2,
    "r13_5_all_eras_share_ballot_0": 2,
    "r13_5_void_votes_count": 16,
    "r13_6_a_put_is_given_up_when_its_epoch_ends": 31,
}
"""The seed to try first, which only saves time. If a test gets slow, ``-rP`` shows a better one."""

LATE = {"r8_what_is_chosen_is_not_heard", "r12_no_version_is_ever_dropped"}
"""The breaks that show only when the faults are over."""


@pytest.mark.parametrize("seed", range(4))
def test_a_seed(seed: int) -> None:
    report = simulate(seed, seconds=8.0)
    assert not report.violations
    assert report.outcomes


@pytest.mark.slow
def test_the_members_change_in_every_way() -> None:
    missing = {*CHANGES, "two at once", "repeated"}
    for seed in range(2, MAX_SEEDS):
        report = simulate(seed, work="locks+changes" if seed % 2 else "calls+changes")
        assert not report.violations
        missing -= report.changes.keys()
        if not missing and seed > 2:
            break
    assert not missing


def test_the_same_seed_is_the_same_run_byte_for_byte() -> None:
    first, second, other = (simulate(seed, 3.0, brief=True) for seed in (11, 11, 12))
    assert list(first.trace.lines()) == list(second.trace.lines())
    assert list(first.trace.lines()) != list(other.trace.lines())


RACING_CLOCKS = """
import itertools, runpy, time
for name in "time", "monotonic", "perf_counter":
    setattr(time, name, itertools.count(0.0, 60.0).__next__)
runpy.run_module("tests.checkers.simulation", run_name="__main__")
"""


def test_the_same_seed_is_the_same_run_in_other_processes() -> None:
    """Even if sets of strings have another order there, and the machine stalls all the time."""
    command = [sys.executable, "-c", RACING_CLOCKS, "--seed", "4", "--seconds", "2"]
    command += ["--work", "calls+changes"]
    environment = os.environ | {"PYTHONHASHSEED": "1"}
    other = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert simulate(4, 2.0, work="calls+changes").trace.digest() in other.stdout


def test_each_rule_has_two_breaks_at_least() -> None:
    rules = Counter(name.partition("_")[0] for name in BREAKS)
    assert [number for number in range(1, 14) if rules[f"r{number}"] < 2] == []


@pytest.mark.parametrize("name", BREAKS)
def test_what_is_broken_is_found(name: str) -> None:
    patch, faults = BREAKS[name]
    work = "calls+changes" if name.startswith("r13") else "calls"
    for seed in dict.fromkeys([FIRST_SEEDS.get(name, 0), *range(MAX_SEEDS)]):
        with patch():
            violations = simulate(seed, 5.0, faults, work, brief=name not in LATE).violations
        assert not re.search("(Type|Attribute|Value)Error", str(violations)), "it is out of date"
        if violations:
            print(f"found with seed {seed}: {violations[0]}")
            return
    pytest.fail(f"{name}: not found within {MAX_SEEDS} seeds")
