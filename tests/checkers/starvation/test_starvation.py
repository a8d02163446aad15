"""Nobody starves in a few mixes, and the check notices if somebody does."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from paxoskv.client.turns.state import TurnState
from paxoskv.member.acceptor.writer_queues import WriterQueues
from tests.checkers.conftest import Search
from tests.checkers.simulation import processes
from tests.tiers import sample

from .bugs import BUGS
from .draws import draw
from .known import LIMITS, is_opening_duel, limit_for
from .mixes import APPENDS, BYSTANDERS, CALLS, CONTENDERS, KINDS, LEASES, READS_FIRST, Mix, Writer
from .named import HERE, MIXES
from .results import LOSES_LEASE, STARVES, TIMES_OUT, Report, Result
from .run import check
from .sicknesses import SIZES, Sickness

LAPS_OF_APPENDS = 8
"""They need no second attempt, once they know of the other writers."""


def assert_fair(mix: Mix, seed: int) -> None:
    report = check(mix, seed)
    if limit := limit_for(mix, report):
        pytest.xfail(limit)
    for result in report.results:
        assert not result.faults, str(result)
        assert result.operations or result.writer.kind == "trier", str(result)
        if result.writer.kind in APPENDS and not result.writer.timeout:
            assert result.longest <= LAPS_OF_APPENDS, str(result)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", sample([*range(8), 20], [20], rest="release"))
def test_nobody_starves_in_a_random_mix(seed: int) -> None:
    assert_fair(draw(seed), seed)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("seed", "disks", "is_one_down"),
    [pytest.param(9, 3, False, marks=pytest.mark.release), (37, 1, True)],
)
def test_nobody_starves_beside_slow_disks(seed: int, disks: int, is_one_down: bool) -> None:
    mix = draw(seed)
    assert (len(mix.fsyncs), mix.down is not None) == (disks, is_one_down)
    assert_fair(mix, seed)


@pytest.mark.release
def test_a_write_waits_for_a_slow_disk() -> None:
    mix = Mix((Writer("put", HERE),), down=0, fsyncs={1: 0.03})
    writer, _ = check(mix, 0).results
    assert writer.longest * mix.lap > 0.06, "an fsync for each phase"


ONE_OF_EACH_KIND = (
    "a near poller",
    "a sleeper",
    "a task for each attempt",
    "two reads",
    "a slow writer is far from member 0",
    "a poller between two queues",
    "eight times update, with 4 round trips",
    "puts beside each blind-sleeper",
    "a distant holder, and one trier",
    "24 waiters on three continents",
    "a member falls silent beside eight triers",
    "a writer cannot reach the coordinator",
    "a writer cannot reach the coordinator, and the next member is distant",
    "occasional writers behind 16 near ones",
)


@pytest.mark.heavy
@pytest.mark.parametrize("name", sample(MIXES, ONE_OF_EACH_KIND, rest="release"))
def test_nobody_starves_in_a_mix_that_has_defeated_a_rule(name: str, pytestconfig) -> None:
    """``python -m tests.checkers.starvation --named`` runs each with many seeds."""
    assert_fair(MIXES[name], pytestconfig.getoption("seed") or 0)


@pytest.mark.heavy
def test_a_distant_first_write_beside_a_lone_writer_fits_the_advised_timeout(pytestconfig) -> None:
    """Neither queues yet, so the distant one loses several attempts before it gets a turn."""
    writers = Writer("put", (0.04,) * 3), Writer("put", (0.0006,) * 3)
    mix = Mix(writers, spread=0.1, has_advised_timeout=True)
    report = check(mix, pytestconfig.getoption("seed") or 0, writes=30)
    assert not report.faults, str(report.results[0])
    assert report.results[0].operations


def test_the_mixes_have_every_kind_of_writer_call_and_cluster() -> None:
    mixes = [mix for mix in map(draw, range(200)) if not mix.lease]
    writers = [each for mix in mixes for each in mix.writers if each.can_win]
    assert {len(mix.writers) for mix in mixes} >= {*range(2, 13)}
    assert {each.kind for mix in mixes for each in mix.writers} == {*KINDS, *BYSTANDERS}
    assert {each.kind for each in writers if each.timeout} == {*KINDS} - {"sleeper"}
    assert {mix.down for mix in mixes} >= {None, 0, 1, 2}
    assert len({(each.kind, each.calls) for each in writers}) == len(CALLS) * len(KINDS)
    assert len({(each.reads, each.calls) for each in writers}) == len(CALLS) * 3
    assert {len({*each.distances}) for each in writers} >= {1, 2, 3}


def test_the_mixes_have_every_sickness_lease_and_order_of_coordinators() -> None:
    mixes = [*map(draw, range(600))]
    sick = [mix for mix in mixes if mix.sickness]
    sizes = {(kind, size) for kind in SIZES for size in SIZES[kind]}
    assert {(mix.sickness.kind, mix.sickness.size) for mix in sick} == sizes
    assert {mix.sickness.onset < 0 for mix in sick} == {False, True}
    assert {mix.coordinators.index(mix.sickness.member) for mix in sick} >= {0, 1, 2}
    assert len({mix.coordinators for mix in mixes if mix.members == 3}) == 6
    assert len({(mix.members, not mix.regions, mix.start_together) for mix in sick}) == 8
    uses = {(mix.lease, each.kind) for mix in sick if mix.lease for each in mix.writers}
    assert uses == {(lease, kind) for lease in LEASES for kind in CONTENDERS}


@pytest.mark.heavy
@pytest.mark.parametrize("kind", [each for each in SIZES if each != "cut"])  # no client notices it
def test_a_sickness_delays_a_writer(kind: str) -> None:
    mix = Mix((Writer("put", (0.01,) * 3),))
    sickness = Sickness(kind, 2 if kind == "thin" else max(SIZES[kind]), member=1, onset=0.0)
    assert check(replace(mix, sickness=sickness), 0).rate < 0.97 * check(mix, 0, writes=20).rate


@pytest.mark.heavy
@pytest.mark.parametrize("order", [(0, 1, 2), (1, 0, 2), (2, 0, 1)])
def test_the_writers_queue_at_the_first_coordinator(order, monkeypatch) -> None:
    asked, request_turn = set(), WriterQueues.request_turn

    def noted(*arguments):
        asked.add(processes.HERE.get())
        return request_turn(*arguments)

    monkeypatch.setattr(WriterQueues, "request_turn", noted)
    monkeypatch.setattr(TurnState, "is_bypassed", False)  # or they might ask all members
    check(Mix((Writer("put", (0.01,) * 3),) * 2, coordinators=order), 0, writes=20)
    assert asked == {f"a{order[0]}"}


@pytest.mark.parametrize("name", LIMITS)
def test_a_known_limit_still_exists(name: str, search: Search) -> None:
    """If it does not, remove it from the table and from the manual."""
    mix = LIMITS[name].example
    search(200, lambda seed: limit_for(mix, check(mix, seed, writes=30)) == name)


def test_only_timeouts_before_all_have_written_are_an_opening_duel() -> None:
    mix = replace(LIMITS["the opening duel"].example, start_together=False)

    def judge(failed: float, last_writer: float, *faults: str) -> bool:
        victim = Result(mix.writers[0], faults={*faults}, first_ended=1, last_failed=failed)
        other = Result(mix.writers[1], first_ended=last_writer)
        return is_opening_duel(mix, Report([victim, other], 1.0, ""))

    assert judge(2, 3, TIMES_OUT)
    assert not judge(4, 3, TIMES_OUT)
    assert not judge(2, float("inf"), TIMES_OUT)
    assert not judge(2, 3, TIMES_OUT, STARVES)


def test_a_known_limit_excuses_no_other_fault_and_no_other_mix() -> None:
    def limit(mix: Mix, *faults: str) -> str | None:
        return limit_for(mix, Report([Result(mix.writers[0], faults={*faults})], 1.0, ""))

    mix = LIMITS["two queues"].example
    assert limit(mix, TIMES_OUT) == "two queues"
    assert not any([limit(mix), limit(mix, TIMES_OUT, STARVES), limit(mix, LOSES_LEASE)])
    assert not limit(MIXES["occasional writers behind 16 near ones"], TIMES_OUT)
    mix = LIMITS["a hidden queue"].example
    assert limit(mix, STARVES, TIMES_OUT) == "a hidden queue"
    assert not limit(replace(mix, coordinators=(0, 1, 2)), STARVES, TIMES_OUT)


def test_a_third_of_the_mixes_are_spread_over_regions_of_every_kind() -> None:
    mixes = [mix for mix in map(draw, range(150)) if mix.regions is not None]
    assert len(mixes) == 50
    shapes = {(mix.members, len({*mix.regions.members})) for mix in mixes}
    assert shapes == {(3, 3), (3, 2), (5, 5), (5, 3)}
    nearest = [min(each.distances) for mix in mixes for each in mix.writers]
    assert min(nearest) < 0.001, "beside a member"
    assert max(nearest) > 0.02, "in a region without one"


def test_a_quarter_of_the_mixes_have_slow_disks_of_every_kind() -> None:
    mixes = [mix for mix in map(draw, range(200)) if mix.fsyncs]
    assert len(mixes) == 50
    shapes = {(len(mix.fsyncs) > 1, mix.down is None, mix.regions is None) for mix in mixes}
    assert len(shapes) == 8
    fsyncs = [seconds for mix in mixes for seconds in mix.fsyncs.values()]
    assert 0.001 <= min(fsyncs) < 0.002
    assert 0.025 < max(fsyncs) <= 0.03


@pytest.mark.release
def test_a_seed_repeats_exactly_in_another_process() -> None:
    command = [sys.executable, "-m", __package__, "--seed", "23"]
    root = Path(__file__).parents[3]
    shown = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout
    assert check(draw(23), 23).digest in shown


VICTIMS = dict.fromkeys(BUGS, READS_FIRST) | {"overtaking": APPENDS, "no-kept-place": KINDS}


def victims(bug: str, mix: Mix, seed: int) -> list[str]:
    with BUGS[bug]():
        report = check(mix, seed)
    starved = [each for each in report.results if each.faults and not limit_for(mix, report)]
    return [str(each) for each in starved if each.writer.kind in VICTIMS[bug]]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("bug", "name"),
    [
        ("no-read-in-turn", "a sleeper"),
        ("overtaking", "a near poller"),
        ("no-kept-turn", "two reads"),
    ],
)
def test_a_wrong_rule_starves_its_known_victim(bug: str, name: str) -> None:
    assert victims(bug, MIXES[name], 0)


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_random_mixes_find_a_wrong_rule(bug: str, search: Search) -> None:
    seeds = range(3, 1000, 5) if bug == "no-kept-place" else range(150)
    search(len(seeds), lambda index: victims(bug, draw(seeds[index]), seeds[index]))
