"""Some runs reach each rare case that their work is meant for, and nothing is wrong there."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from tests.checkers.conftest import Search

from . import holders, run
from .clones import HOLDERS_COPIED, RENEWED, YIELDED
from .conftest import Reach
from .copies import EARLY, LATE, OLD_COPIES, SLOW
from .guesses import WRONG
from .network import Weather
from .observer import EARLY_REFUSALS, EARLY_VOTES
from .operators import CHANGES
from .pairs import PAIR_VOTES, won_by_pair
from .power_cuts import CUT, OVERTAKEN
from .run import Report, simulate

ALL_FEATURES = "calls+changes+backups+applications+rights+purges"

GATEWAY_STEPS = "hold", "add", "list", "change", "poll", "abandon"


def runs(seconds: float, *works: str, **options):
    """Return a function that runs a seed. The seeds take turns with the works."""
    return lambda seed: simulate(seed, seconds, work=works[seed % len(works)], **options)


def checked(seed: int, *args, **options) -> Report:
    report = simulate(seed, *args, **options)
    assert not report.violations, f"seed {seed}"
    return report


CASES = {
    "keys are created": (20, runs(2.0, "calls+applications"), ["created"]),
    "permits are held": (20, runs(2.0, "locks+applications"), ["permits"]),
    "locks are held": (20, runs(10.0, "locks"), {"held": 11}),
    "a backup is a snapshot": (50, runs(4.0, "calls+backups", brief=True), ["backup (snapshot)"]),
    "keys are imported": (20, runs(4.0, "calls+changes+transfers"), ["imported"]),
    "gateways serve each step": (20, runs(4.0, "gateways"), GATEWAY_STEPS),
    "gateways serve each step in changes": (20, runs(4.0, "gateways+changes"), GATEWAY_STEPS),
    "members that were away learn everything": (
        60,
        runs(5.0, "absences", "absences+changes"),
        ["crash in catch-up", "trimmed log", "new epoch"],
    ),
    "r10 old copies are refused and nothing else is": (
        100,
        runs(4.0, "copies", "copies+changes"),
        [*OLD_COPIES, "all rolled back", "all reverted", EARLY, LATE, SLOW, "late first start"],
    ),
    "r5 copies of a client call, and hold its lock": (
        20,
        runs(4.0, "clones"),
        dict.fromkeys(("ok", "taken", "created", "added", HOLDERS_COPIED, RENEWED, YIELDED), 5),
    ),
    "r10 volumes are wiped at every stage": (
        400,
        runs(10.0, "volumes", "volumes", "volumes", "volumes+restore"),
        [
            *("wiped during a bootstrap", "wiped during a replacement", "wiped several"),
            *("killed bootstrap", "emptied on advice", "replaced", "recovered", "halted"),
            *("killed during a replacement", "killed during a copy", "wiped another during a copy"),
        ],
    ),
    "the power fails just after look-ups have overtaken an fsync": (
        20,
        runs(2.0, "calls+fsyncs", faults=[], brief=True),
        {OVERTAKEN: 20, CUT: 3, "member down": 1},
    ),
    "guesses often reach each outcome": (
        20,
        runs(3.0, "calls+races+guesses", faults=[], brief=True),
        dict.fromkeys((EARLY_VOTES, EARLY_REFUSALS, WRONG), 10),
    ),
    "pairs choose the sets of standbys": (
        20,
        runs(3.0, "calls+standbys+pairs", brief=True),
        {won_by_pair("set"): 10},
    ),
    "pairs choose writes while members change and keys are purged": (
        20,
        runs(3.0, "calls+changes+purges+standbys+pairs", brief=True),
        [*map(won_by_pair, ("set", "delete")), "purged"],
    ),
    "fences hold and fail, and transactions that have won or lost are settled": (
        100,
        runs(4.0, "bank"),
        [
            f"bank {step}{end}"
            for step in ("fenced", "settled transfer")
            for end in ("", " without effect")
        ],
    ),
    "faults alone lead to pair votes": (80, runs(3.0, "calls+standbys", brief=True), [PAIR_VOTES]),
    "a geography alone leads to early Accepts": (
        20,
        runs(3.0, "claims", faults=[], brief=True, geography=True),
        [EARLY_VOTES],
    ),
}
"""Within how many seeds which runs together have which outcomes."""


@pytest.mark.parametrize("name", CASES)
def test_the_runs_reach(name: str, reach: Reach) -> None:
    reach(*CASES[name])


@pytest.mark.search
@pytest.mark.parametrize("work", ["calls+standbys+pairs", "calls+changes+purges+standbys+pairs"])
def test_most_runs_cast_pair_votes_and_the_replay_takes_them_all(work: str) -> None:
    reports = [checked(seed, 3.0, work=work, brief=True) for seed in range(30)]
    assert sum(each.outcomes[PAIR_VOTES] > 0 for each in reports) > len(reports) / 2
    for each in reports:
        assert each.steps["vote_in_pair"] >= each.outcomes[PAIR_VOTES], f"seed {each.seed}"


def test_the_members_change_in_every_way(reach: Reach) -> None:
    wanted = *CHANGES, "two at once", "repeated"
    reach(150, runs(10.0, "calls+changes", "locks+changes"), wanted, lambda report: report.changes)


def test_members_settle_for_readers(reach: Reach) -> None:
    readers = runs(3.0, "calls+backups+applications+rights", faults=["kill"], brief=True)
    reach(150, readers, ["settle"], lambda report: report.steps)


def test_many_handoffs_while_processes_stop(reach: Reach, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "SCENES", holders.SHORT_BLOCKS[:1])
    reach(60, runs(3.0, "locks", faults=["stop"]), {"handed off": 31})


# --- Cases that must come together in one run -----------------------------------------


@pytest.mark.parametrize("work", ["calls+standbys", f"{ALL_FEATURES}+standbys"])
def test_standbys_hear_votes(work: str, search: Search) -> None:
    brief = partial(checked, seconds=3.0, work=work, brief=True)
    search(150, lambda seed: brief(seed).outcomes["awaited votes"] >= 10)


def test_r9_keys_are_purged(search: Search) -> None:
    def purges(seed: int) -> int:
        report = checked(seed, 4.0, work=ALL_FEATURES)
        return report.outcomes["purged"] and report.steps["purge"]

    search(150, purges)


def test_jobs_are_done_while_members_change_and_keys_are_purged(search: Search) -> None:
    def has_it_all(seed: int) -> bool:
        done = checked(seed, 4.0, work="claims+changes+purges").outcomes
        wanted = "purged", "jobs delayed", "jobs skipped", "jobs deleted"
        return _has(done, *wanted) and done["jobs began"] > done["jobs deleted"]

    search(40, has_it_all)


def test_tenants_settle_a_batch_of_additions(search: Search) -> None:
    tenants = partial(checked, seconds=4.0, work="calls+changes+tenants", brief=True)
    search(40, lambda seed: _has(tenants(seed).outcomes, "added", "settled additions"))


def test_r13_a_volume_is_mounted_while_its_member_is_being_replaced(search: Search) -> None:
    mounts = partial(checked, seconds=8.0, faults=("kill", "power cut"), work="volumes+mounts")
    wanted = "mounted during a change", "replaced while not mounted", "recovered"
    search(400, lambda seed: _has(mounts(seed).outcomes, *wanted))


def test_the_members_finish_an_abandoned_change(search: Search) -> None:
    def is_abandoned(seed: int) -> bool:
        changes = checked(seed, 3.0, ["kill"], "calls+changes").changes
        return "abandoned" in changes and "two at once" not in changes

    search(150, is_abandoned)


def test_the_last_purge_waits_until_the_members_notice_their_free_space(search: Search) -> None:
    def ends_short_of_space(seed: int) -> bool:
        report = checked(seed, 3.0, ["short of space"], "claims+purges")
        _, healed = "\n".join(report.trace.lines()).split("is gone")
        return "has disk space for new data again" in healed

    search(60, ends_short_of_space)


def test_two_changes_have_time_to_copy_tiny_pages_over_slow_links(
    search: Search, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowest(*args: float, **options: float) -> Weather:
        return replace(Weather(*args, **options), latency=0.02, jitter=0.1)

    monkeypatch.setattr(run, "Weather", slowest)
    search(60, lambda seed: checked(seed, work="gateways+changes").changes["two at once"])


def _has(outcomes: Counter[str], *wanted: str) -> bool:
    return all(outcomes[each] for each in wanted)
