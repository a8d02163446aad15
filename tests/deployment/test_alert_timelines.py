"""Replacements and removals, replayed through all alert rules with one scrape a minute.

The pages below have the values that real members export in each phase.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

RULES = Path(__file__).parents[2] / "docs/deploy/alerts.yml"

Page = dict[str, int]

READY: Page = {
    "up": 1,
    "ready": 1,
    "serving": 1,
    "caught_up": 1,
    "reconfiguring": 0,
    "removed": 0,
    "members": 3,
    "members_reachable": 3,
    "keys": 1_000_000,
    "replacements_total": 0,
    "process_start_time_seconds": 1,
}
JOINT = READY | {"ready": 0, "reconfiguring": 1}
ONE_OF_TWO = READY | {"members": 2, "members_reachable": 2}
REMOVED = ONE_OF_TWO | {"ready": 0, "removed": 1}
SUCCESSOR = READY | {"replacements_total": 1, "process_start_time_seconds": 2}
DOWN: Page = {"up": 0}
NOT_SCRAPED: Page = {}

CRITICAL = 'severity="critical"'
REPLACED = 'alertname="PaxoskvMemberReplaced"'


def joining(phase: str, counts: Iterable[int], **others: int) -> list[Page]:
    """Return the pages of a new member that has done these numbers of keys."""
    return [
        READY
        | {"ready": 0, "caught_up": 0, "members_reachable": 3 if phase == "filling" else 2}
        | {"keys": 0 if phase == "reconfiguring" else count}
        | {f'join_keys_done phase="{phase}"': 0 if phase == "waiting" else count}
        | others
        for count in counts
    ]


def expect(firings: dict[str, int], only: str = "", **members: list[Page]) -> None:
    """Check how often each "alert instance" begins to fire, among those that match ``only``."""
    series = []
    for instance, pages in members.items():
        for name in sorted({name for page in pages for name in page}):
            metric, _, label = (name if name == "up" else f"paxoskv_{name}").partition(" ")
            selector = f'{metric}{{job="paxoskv", instance="{instance}", {label}}}'
            values = " ".join(str(page.get(name, "stale")) for page in pages)
            series.append({"series": selector, "values": values})
    (minutes,) = {len(pages) for pages in members.values()}
    firing = f'ALERTS{{alertstate="firing", {only}}}'
    starts = f"count_over_time(({firing} unless {firing} offset 1m)[{minutes}m:1m])"
    labels = '{{job="paxoskv", alertname="Paxoskv{}", instance="{}"}}'
    check = {
        "expr": f"sum by (job, alertname, instance) ({starts})",
        "eval_time": f"{minutes - 1}m",
        "exp_samples": [
            {"labels": labels.format(*name.split()), "value": count}
            for name, count in firings.items()
        ],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    with TemporaryDirectory() as directory:
        file = Path(directory, "test.yml")
        file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
        subprocess.run(["promtool", "test", "rules", file], check=True)


@pytest.mark.parametrize("phase", ["waiting", "reconfiguring", "filling"])
def test_a_slow_phase_is_stalled_only_once_it_stands_still(phase: str) -> None:
    expect({}, CRITICAL, old=[READY] * 40, new=joining(phase, range(40)))
    stopping = joining(phase, [*range(20), *[20] * 20])
    expect({"ReplacementStalled new": 1}, CRITICAL, old=[READY] * 40, new=stopping)


def test_a_fill_that_finds_its_keys_already_stored_is_not_stalled() -> None:
    expect({}, CRITICAL, old=[READY] * 30, new=joining("filling", range(30), keys=READY["keys"]))


def test_a_comparison_may_start_over_but_not_again_and_again() -> None:
    expect({}, CRITICAL, new=joining("reconfiguring", [*range(30)] * 2))
    expect({}, CRITICAL, new=joining("reconfiguring", [*[0, 1] * 5, *range(40)]))
    expect({"ReplacementStalled new": 1}, CRITICAL, new=joining("reconfiguring", [0, 1, 2] * 10))


def test_progress_excuses_only_the_members_that_wait_for_it() -> None:
    expect(
        {"ReplacementStalled stuck": 1},
        CRITICAL,
        old=[JOINT] * 30,
        new=joining("reconfiguring", range(30), reconfiguring=1),
        stuck=joining("filling", [5] * 30),
    )
    filling = joining("filling", range(30))
    expect({"ReplacementStalled old": 1}, CRITICAL, old=[JOINT] * 30, new=filling)


@pytest.mark.parametrize("caught_up", [0, 1])
def test_the_steps_of_a_removal_raise_no_alert(caught_up: int) -> None:
    command = [READY] * 20 + [JOINT] * 2
    staying = command + [ONE_OF_TWO] * 90
    leaving = command + [REMOVED | {"caught_up": caught_up}] * 59 + [NOT_SCRAPED] * 31
    expect({}, a=staying, b=staying, c=leaving)


def test_the_steps_of_a_move_to_another_machine_raise_no_alert() -> None:
    command = [READY] * 20 + [JOINT | {"members": 4, "members_reachable": 4}] * 2
    staying = command + [READY] * 40
    leaving = command + [READY | {"ready": 0, "removed": 1}] * 20 + [NOT_SCRAPED] * 20
    expect({}, a=staying, b=staying, c=leaving, d=[NOT_SCRAPED] * 42 + [READY] * 20)


def test_a_removal_hides_neither_a_lost_quorum_nor_a_forgotten_member() -> None:
    alone = ONE_OF_TWO | {"ready": 0, "members_reachable": 1}
    expect({"NotReady a": 1}, CRITICAL, a=[READY] + [alone] * 3, c=[READY] + [REMOVED] * 3)
    expect({"NotReady c": 1}, CRITICAL, c=[READY] + [REMOVED] * 65)


@pytest.mark.parametrize("gap", [[DOWN], [NOT_SCRAPED] * 90], ids=["scrape", "prometheus"])
@pytest.mark.parametrize("minute", [10, 70])
def test_a_gap_does_not_report_a_replacement_again(gap: list[Page], minute: int) -> None:
    pages = [READY] + [SUCCESSOR] * minute + gap + [SUCCESSOR] * 70
    expect({"MemberReplaced a": 1}, REPLACED, a=pages)


def test_a_second_replacement_is_reported_although_prometheus_was_down() -> None:
    second = SUCCESSOR | {"process_start_time_seconds": 3}
    pages = [SUCCESSOR] * 70 + [NOT_SCRAPED] * 90 + [second] * 70
    expect({"MemberReplaced a": 2}, REPLACED, a=pages)


def test_each_replacement_is_reported_on_a_system_without_process_metrics() -> None:
    first, second = ({"replacements_total": 1, f'info acceptor_id="{id_}"': 1} for id_ in "12")
    expect({"MemberReplaced a": 2}, REPLACED, a=[first] * 70 + [second] * 70)
