"""The simulated duel repeats exactly, and its options do what they say."""

from __future__ import annotations

import csv
import os
import re
import subprocess
import sys
import threading
from itertools import pairwise
from pathlib import Path
from statistics import mean, stdev
from types import SimpleNamespace
from xml.etree import ElementTree as ET

import pytest
import trio
from click.testing import _NamedTextIOWrapper

from bench.duel import simulation
from bench.duel.proposer import STRATEGIES, Proposer
from bench.duel.results import Plan
from paxoskv.member.acceptor.host import Host

from .duels import ROOT, SVG, cells, duel, rows, texts

TEN_SEEDS = "--proposers 4 --jitter 5 --round-trips 50 --repetitions 10"
RACING = (
    pytest.param("backoff", marks=pytest.mark.heavy),
    pytest.param("naive", marks=pytest.mark.slow),
)


@pytest.fixture(autouse=True)
def _own_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # a user's strategy adds its directory


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("strategy", "rounds"),
    [
        *((each, 2) for each in ("naive", "backoff", "get-set")),
        *((each, 1) for each in ("fast", "queued", "set")),
    ],
)
def test_what_a_decision_costs_alone(strategy: str, rounds: int) -> None:
    (row,) = rows(f"--proposers 1 --strategy {strategy}")
    assert (row["seconds"], row["rounds"], row["wins"]) == (0.4, 20, [20 // rounds])
    assert row["decisions_per_round_trip"] == 1 / rounds
    assert (row["ballots_per_decision"], row["turn_messages_per_decision"]) == (1, 0)


@pytest.mark.processes
def test_a_seed_gives_the_same_bytes_in_any_process(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("import random\ndef f(n, trip): return random.random() / 9")
    options = "--simulate --json --proposers 3 --jitter 4 --round-trips 20 --seed 7 --strategy"
    command = [sys.executable, "-m", "bench", "duel", *options.split(), f"set,{tmp_path}/mine.py:f"]
    outputs = []
    for hash_seed in "12":
        files = "--plot", tmp_path / "plot.svg", "--trace", tmp_path / "trace.svg"
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [*command, *files], cwd=ROOT, env=environment, capture_output=True, check=True
        )
        outputs.append((done.stdout, files[-1].read_text()))
    assert outputs[0] == outputs[1]
    assert any(label.startswith("backs off") for label in texts(outputs[0][1]))
    assert {"proposer X", "proposer Z", "acceptor A", "acceptor C"} <= {*texts(outputs[0][1])}


@pytest.mark.slow
def test_repetitions_use_consecutive_seeds_and_show_their_spread() -> None:
    # The number of random arrivals makes the runs differ, whatever the seeds and the backoffs are.
    options = "--proposers 2 --strategy backoff --jitter 9 --rate 10 --round-trips 150"
    (row,) = rows(f"{options} --seed 6 --repetitions 5")
    assert [run["seed"] for run in row["runs"]] == [6, 7, 8, 9, 10]
    assert row["runs"][1] == rows(f"{options} --seed 7")[0]["runs"][0]
    assert sum(row["wins"]) == row["decisions"]
    low, *_, high = sorted(run["decisions_per_second"] for run in row["runs"])
    (line,) = cells(f"{options} --seed 6 --repetitions 5")
    assert low < high
    assert line["decisions/s, all runs"] == f"{low:.1f} to {high:.1f}"


def test_lists_give_a_row_for_each_combination(tmp_path: Path) -> None:
    """A lone `update` asks no pair, so the rows show whether the member is really down."""
    file = tmp_path / "rows.csv"
    got = rows("--proposers 1 --strategy queued --acceptors 3,5 --down 0,1 --csv", file)
    figures = [(row["acceptors"], row["down"], row["decisions_per_round_trip"]) for row in got]
    assert figures == [(3, 0, 1), (3, 1, 0.5), (5, 0, 1), (5, 1, 1)]
    with file.open() as lines:
        written = [(row["down"], row["wins"]) for row in csv.DictReader(lines)]
    assert written == [("0", "20"), ("1", "10"), ("0", "20"), ("1", "20")]
    assert {"acceptors", *(f"queued: {n} of the acceptors down" for n in (0, 1))} <= {
        *texts((tmp_path / "duel.svg").read_text())
    }


def test_the_axis_says_what_is_down(tmp_path: Path) -> None:
    rows("--proposers 1 --strategy queued --down 0,1")
    assert "acceptors that are down" in texts((tmp_path / "duel.svg").read_text())


@pytest.mark.heavy
def test_each_key_has_its_own_limit(tmp_path: Path) -> None:
    lines = cells("--proposers 3 --strategy fast --keys 1,2,3")
    assert [(each["keys"], each["dec./trip"]) for each in lines][1:] == [
        ("2", "2.00"),
        ("3", "3.00"),
    ]
    svg = (tmp_path / "duel.svg").read_text()
    assert {"keys", "limit"} <= {*texts(svg)}
    lines = ET.fromstring(svg).iter(f"{SVG}polyline")
    (limit,) = (each for each in lines if each.get("stroke-dasharray") == "5 3")
    assert len({point.split(",")[1] for point in limit.get("points").split()}) == 3


def test_no_link_is_faster_than_a_tenth_of_a_millisecond() -> None:
    without, usual = rows("--proposers 1 --strategy set --delay 0,10")
    assert (without["median_ms"], usual["median_ms"]) == pytest.approx((0.2, 20))


def test_only_the_far_proposers_have_the_delay() -> None:
    (row,) = rows("--proposers 2 --keys 2 --strategy set --delay 0.5 --far 1")
    assert row["wins"] == pytest.approx([20, 100], abs=1)


@pytest.mark.heavy
@pytest.mark.parametrize("strategy", ["set", "queued"])
@pytest.mark.parametrize("option", ["--work", "--pause"])
def test_all_proposers_wait_or_only_the_first(option: str, strategy: str) -> None:
    options = f"--proposers 2 --keys 2 --strategy {strategy} {option} 60"
    assert rows(options)[0]["wins"] == [5, 5]
    assert rows(f"{options} --against backoff")[0]["wins"] == [5, 10]
    assert cells(f"{options} --against backoff")[0]["first's share"] == "0.33"


async def test_work_comes_between_the_read_and_the_write(autojump_clock: object) -> None:
    times = []

    async def call(*_: object, **__: object) -> None:
        times.append(trio.current_time())

    await Proposer(SimpleNamespace(get=call, set=call), "key", 0, work=3).get_and_set()
    assert times == [0, 3]


def test_a_proposer_that_never_wins_has_starved() -> None:
    options = "--proposers 2 --strategy fast --against fast --work 50"
    (line,) = cells(options)
    assert (line["max wait ms"], line["first's share"]) == ("starved", "0.00")
    assert rows(options)[0]["longest_wait_ms"] == pytest.approx(400)


@pytest.mark.heavy
def test_the_messages_for_turns_are_counted() -> None:
    racing, queued, setting = rows("--proposers 4 --strategy backoff,queued,set")
    field = "turn_messages_per_decision"
    assert 0 == racing[field] < queued[field] < setting[field]


@pytest.mark.heavy
def test_a_call_that_would_have_timed_out_is_counted(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def f(*_): return 6")
    options = "--proposers 2 --delay 200 --strategy"
    patient, queued = rows(options, f"{tmp_path}/mine.py:f,queued")
    assert patient["timeouts"] > queued["timeouts"] == 0


def test_a_short_duel_does_not_say_that_nothing_has_timed_out() -> None:
    assert rows("--proposers 1 --strategy set")[0]["timeouts"] is None
    assert cells("--proposers 1 --strategy set")[0]["timeouts"] == "-"


def test_the_tail_latency_includes_the_proposers_that_starve() -> None:
    (row,) = rows("--proposers 4 --strategy fast")
    assert row["starved"] > 1
    assert row["p99_ms"] == pytest.approx(1e3 * row["seconds"])


# --- the tie-break -----------------------------------------------------------------------


@pytest.mark.parametrize("strategy", RACING)
def test_the_client_id_does_not_decide_who_wins(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, warm_up = [], Proposer.warm_up

    async def noting_the_id(self: Proposer) -> None:
        ids.append((self._kv._client.cluster.me, self._number))
        await warm_up(self)

    monkeypatch.setattr(Proposer, "warm_up", noting_the_id)
    (row,) = rows(f"{TEN_SEEDS} --strategy {strategy}")
    by_rank = [0] * 4
    for at, run in enumerate(row["runs"]):
        for rank, (_, number) in enumerate(sorted(ids[4 * at : 4 * at + 4])):
            by_rank[rank] += run["wins"][number]
    assert min(by_rank) > 0.15 * sum(by_rank), by_rank


@pytest.mark.parametrize("strategy", RACING)
@pytest.mark.slow
def test_clients_that_step_by_1_still_win_beside_one_that_does_not(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class ByOne(STRATEGIES[strategy].rng):
        def randint(self, a: int, b: int) -> int:
            return a

    monkeypatch.setitem(STRATEGIES, "set", STRATEGIES[strategy]._replace(rng=ByOne))
    (row,) = rows(f"{TEN_SEEDS} --strategy {strategy} --against set")
    first, *others = map(sum, zip(*(run["wins"] for run in row["runs"]), strict=True))
    assert max(others) < first < 4 * sum(others), (first, others)


# --- conflicts and load ------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("strategy", "rounds"),
    [("fast", 1), ("queued", 1), ("naive", 2), ("backoff", 2), ("get-set", 2)],
)
def test_without_conflicts_each_proposer_decides_as_if_alone(strategy: str, rounds: int) -> None:
    (row,) = rows(f"--proposers 4 --conflicts 0 --strategy {strategy}")
    assert (row["conflicts"], row["rate"]) == (0, None)
    assert row["decisions_per_round_trip"] == 4 / rounds
    assert row["wins"] == [20 // rounds] * 4


@pytest.mark.heavy
def test_the_conflict_rate_is_the_share_of_the_shared_key(monkeypatch: pytest.MonkeyPatch) -> None:
    tallies, summarize = [], simulation.summarize
    monkeypatch.setattr(simulation, "summarize", lambda *a: tallies.extend(a[2]) or summarize(*a))
    rows("--proposers 1 --conflicts 20 --strategy fast --round-trips 400 --repetitions 2")
    one, other = ([each.private_wins, len(each.winners)] for each in tallies)
    assert one != other, "they follow the seed"
    assert [*one, *other] == pytest.approx([320, 80] * 2, abs=24)


@pytest.mark.heavy
def test_an_operation_keeps_its_key_until_it_has_won() -> None:
    (row,) = rows("--proposers 8 --conflicts 50 --strategy fast --round-trips 40")
    assert row["decisions_per_round_trip"] < 2.5, "twice the one version of the shared key"


def test_arrivals_are_a_poisson_process_that_follows_the_seed() -> None:
    def arrivals(strategy: str, seed: int, run: int) -> list[float]:
        plan = Plan([4], [strategy], 3, 10.0, 1, 0.0, seed=seed, rate=1000)
        return sorted(at for job in plan.jobs(strategy, 4, run, [], []) for at in job.arrivals)

    times = arrivals("fast", 1, 0)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert (mean(gaps), stdev(gaps)) == pytest.approx((1e-3, 1e-3), rel=0.05)
    assert times == arrivals("etcd", 0, 1) != arrivals("fast", 2, 0)


@pytest.mark.slow
def test_the_latency_under_a_load_is_that_of_a_queue(tmp_path: Path) -> None:
    light, half, over = rows("--proposers 1 --strategy fast --rate 5,25,100 --round-trips 1000")
    assert light["median_ms"] == pytest.approx(20)
    assert half["decisions_per_second"] == pytest.approx(25, rel=0.1)
    # M/D/1 at a utilization of 0.5: half of the operations find the proposer idle.
    assert 20 <= round(half["median_ms"]) < 25
    assert 50 < half["p99_ms"] < 130
    # At twice the capacity, what arrives at time t has its turn at 2t, or waits until the end.
    assert over["decisions_per_round_trip"] == pytest.approx(1, abs=0.01)
    assert (over["median_ms"], over["longest_wait_ms"]) == pytest.approx((5e3, 10e3), rel=0.1)
    assert "p99 latency in ms (log scale)" in texts((tmp_path / "duel.svg").read_text())


@pytest.mark.heavy
def test_only_a_proposer_that_has_waited_can_starve() -> None:
    none, few = rows("--proposers 8 --strategy queued --conflicts 0 --rate 0.001,10")
    assert (none["decisions"], none["median_ms"], none["starved"]) == (0, None, 0)
    assert 0 in few["wins"]
    assert (few["starved"], few["fairness"]) == (0, pytest.approx(1, abs=0.1))
    (busy,) = rows("--proposers 2 --strategy fast --against fast --work 5000 --rate 100")
    assert (busy["starved"], busy["fairness"]) == (1, 0.5)


# --- the output --------------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "shown"),
    [
        ("", "| strategy   | rounds/s | decisions/s | rounds/dec. | max wait ms | fairness |"),
        ("--proposers 1 --strategy set", "| rounds/s | decisions/s | max wait ms | fairness |"),
        ("--rate 10,20", "| rate | rounds/s | decisions/s | median ms |   p99 ms |"),
        ("--far 1 --delay 1 --repetitions 2", "first's share | share, all runs |"),
        ("--repetitions 2", "| decisions/s, all runs |"),
        (
            "--proposers 1 --keys 1,2 --conflicts 0,100 --acceptors 1,2",
            "conflicts 100, acceptors 2, keys 2\n|",
        ),
        ("--strategy ./././././././././././././././././mine.py:f", "./mine.py:f |"),
    ],
)
def test_a_terminal_gets_a_table_of_80_columns(
    options: str, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text("def f(*_): return 0")
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True, raising=False)
    monkeypatch.setenv("COLUMNS", "80")
    output = duel(f"--simulate --round-trips 2 --proposers 2 --strategy fast {options}").stdout
    assert max(map(len, output.splitlines())) <= 80
    assert len({len(line) for line in output.splitlines() if line.startswith("|")}) == 1
    assert shown in output
    assert "For all columns" in output


def test_a_wider_terminal_gets_more_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    options = "--simulate --round-trips 2 --proposers 1 --strategy fast --repetitions 2"
    piped = duel(options).stdout
    whole = len(piped.splitlines()[0])
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True, raising=False)
    monkeypatch.setenv("COLUMNS", str(whole))
    assert duel(options).stdout == piped
    monkeypatch.setenv("COLUMNS", str(whole - 1))
    assert duel(options).stdout.splitlines()[0].count("|") == piped.splitlines()[0].count("|") - 1


@pytest.mark.heavy
@pytest.mark.parametrize("option", ["", "--far 1 --delay 0.5", "--against fast"])
def test_a_plot_shows_the_share_of_a_first_proposer_that_differs(
    option: str, tmp_path: Path
) -> None:
    rows(f"--proposers 2 --strategy set {option}")
    assert ("first's share" in (tmp_path / "duel.svg").read_text()) == bool(option)
    rows(f"--proposers 1,2 --strategy set {option}")
    labels = texts((tmp_path / "duel.svg").read_text())
    assert ("The first proposer's share of the wins" in labels) == bool(option)


@pytest.mark.heavy
def test_a_name_in_csv_is_no_formula(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for sign in "=+-@":
        Path(f"{sign}.py").write_text("def f(*_): return 0")
    rows("--proposers 1 --strategy +.py:f,-.py:f,@.py:f,set --against =.py:f --csv a.csv")
    written = list(csv.DictReader(Path("a.csv").read_text().splitlines()))
    assert [row["strategy"] for row in written] == ["'+.py:f", "'-.py:f", "'@.py:f", "set"]
    assert written[0]["against"] == "'=.py:f"
    assert "runs" not in written[0]


# --- failures ----------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["_r", "_ALLOW_DETERMINISTIC_SCHEDULING", "TheIOManager"])
def test_a_trio_without_a_private_name_is_explained(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(sys.modules["trio._core._run"], name)
    done = duel("--simulate")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "It works with trio 0.29 to" in done.stderr


def test_two_winners_end_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Proposer, "_value", lambda _: "9 0")
    done = duel("--simulate --proposers 2 --strategy fast --round-trips 5")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "had two winners" in done.stderr


def test_an_acceptor_that_fails_ends_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(_: Host) -> None:
        raise AssertionError("a broken rule")

    monkeypatch.setattr(Host, "run_maintenance", fail)
    done = duel("--simulate --proposers 1")
    assert (done.exit_code, done.stdout) == (1, "")
    assert re.search(r"Error: acceptor \d has failed", done.stderr)
    assert "AssertionError: a broken rule" in done.stderr


def test_a_function_that_fails_or_hangs_ends_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = "--simulate --proposers 2 --strategy"
    (file := tmp_path / "mine.py").write_text("def f(lost, trip): return 0 / (trip < 0.005)")
    assert "failed in line 1: ZeroDivisionError" in duel(options, f"{file}:f").stderr

    go_on, ended, run = threading.Event(), threading.Event(), simulation.Network.run

    def hang(*arguments: object) -> None:
        go_on.wait()
        try:
            run(*arguments)
        finally:
            ended.set()

    monkeypatch.setattr(simulation, "STALL_TIMEOUT", 0.01)
    monkeypatch.setattr(simulation.Network, "run", hang)
    assert "time has stood still" in duel(options, "set", "--round-trips=1000000").stderr
    go_on.set()
    assert ended.wait(60), "an abandoned simulation ends by itself"
