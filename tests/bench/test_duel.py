"""The duel benchmark counts what it says, notices two winners, and draws what happened."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from unittest.mock import AsyncMock
from xml.etree import ElementTree as ET

import pytest
import trio
import trio.testing

import paxoskv
import paxoskv.byhand
from bench.duel import measure, table, trace
from bench.duel.custom import StrategyError
from bench.duel.diagram import diagram
from bench.duel.plot import plot
from bench.duel.proposer import STRATEGIES, Job, Proposer, Tally, compete, create
from bench.duel.results import DuelError, Plan, Result, medians, summarize
from bench.duel.svg import Picture, text_width
from bench.harness import health
from bench.harness.cluster import free_addresses
from bench.harness.relay import Link, relays
from bench.systems import Processes
from bench.systems.etcd import Etcd
from bench.systems.paxoskv import PaxosKV
from paxoskv._base.tasks import map_concurrently, unwrapped
from paxoskv.limits import DEFAULT_KEEP
from paxoskv.paxos.messages import NO_TOP, Accept, Prepare, Refusal
from paxoskv.wire.messages import Turn
from tests.conftest import needs_rocksdict

from .duels import ROOT, SVG, duel, processes_with, texts

HUNDRED = ",".join(map(str, range(1, 101)))
PLAN = Plan([2], ["backoff"], acceptors=3, seconds=2.0, keys=1, delay_ms=0.0)


def result_of(*tallies: Tally) -> Result:
    jobs = [Job([], "naive", "key", number, 2.0, 0.0) for number in range(len(tallies))]
    return summarize(PLAN, jobs, tallies, 0.0)


# --- proposers ---------------------------------------------------------------------------


async def test_a_loser_does_not_read_and_jumps_over_compacted_versions() -> None:
    async with (
        paxoskv.open_local_cluster(1) as cluster,
        STRATEGIES["fast"].open(cluster.addresses) as one,
        STRATEGIES["fast"].open(cluster.addresses) as two,
    ):
        winner, loser = Proposer(one, "key", 0), Proposer(two, "key", 1)
        assert await winner.set()
        assert not await loser.set()
        assert two.rounds == 1
        for _ in range(3 * DEFAULT_KEEP):
            assert await winner.set()
        assert not await loser.set()
        assert await loser.set()
    assert loser.winners == [(1, 0), (3 * DEFAULT_KEEP + 1, 0), (3 * DEFAULT_KEEP + 2, 1)]


@pytest.mark.parametrize(("strategy", "losses"), [("queued-set", 5), ("set", 1), ("get-set", 0)])
async def test_how_a_loop_of_sets_catches_up(strategy: str, losses: int) -> None:
    how = STRATEGIES[strategy]
    async with paxoskv.open_local_cluster(1) as cluster, how.open(cluster.addresses) as kv:
        ahead, behind = Proposer(kv, "key", 0), Proposer(kv, "key", 1)
        for _ in range(5):
            assert await ahead.set()
        assert [await how.call(behind) for _ in range(losses + 1)] == [False] * losses + [True]
    assert behind.winners[-2:] == [(5, 0), (6, 1)]


@pytest.mark.parametrize(("strategy", "losses"), [("naive", 2), ("backoff", 2), ("fast", 1)])
async def test_a_racer_skips_the_versions_that_another_client_has_written(
    strategy: str, losses: int
) -> None:
    how = STRATEGIES[strategy]
    async with (
        paxoskv.open_local_cluster(1) as cluster,
        how.open(cluster.addresses) as one,
        how.open(cluster.addresses) as two,
    ):
        await create(cluster.addresses, ["key"])
        ahead, behind = Proposer(one, "key", 0), Proposer(two, "key", 1)
        await behind.warm_up()
        for _ in range(9):
            assert await how.call(ahead)
        await trio.sleep(1)  # for the last commit notice
        assert [await how.call(behind) for _ in range(losses + 1)] == [False] * losses + [True]
    assert behind.winners[-2:] == [(9, 0), (10, 1)]


@pytest.mark.parametrize("strategy", ["set", "get-set"])
async def test_a_loop_of_sets_tells_equal_values_apart(strategy: str) -> None:
    how = STRATEGIES[strategy]
    async with paxoskv.open_local_cluster(1) as cluster, how.open(cluster.addresses) as kv:
        await kv.get("key")
        wins = await map_concurrently(how.call, [Proposer(kv, "key", 0) for _ in range(2)])
    assert sum(wins) == 1


async def test_a_proposer_whose_outcome_is_lost_goes_on_from_the_latest_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        ahead, behind = Proposer(kv, "key", 0), Proposer(kv, "key", 1)
        for _ in range(5):
            assert await ahead.set()
        with monkeypatch.context() as patch:
            patch.setattr(paxoskv.KV, "set", AsyncMock(side_effect=paxoskv.OutcomeLost))
            assert not await behind.set()
        assert await behind.set()
    assert behind.winners == [(5, 0), (6, 1)]


@pytest.mark.parametrize(("strategy", "immediate"), [("naive", True), ("backoff", False)])
async def test_only_naive_retries_without_any_time_passing(
    strategy: str, immediate: bool, mock_clock: trio.testing.MockClock
) -> None:
    async with (
        paxoskv.open_local_cluster(1) as cluster,
        paxoskv.byhand.open_proposer(cluster.addresses, "key", 0) as rival,
        STRATEGIES[strategy].open(cluster.addresses) as kv,
        trio.open_nursery() as nursery,
    ):
        await rival.prepare(1000)
        nursery.start_soon(kv.propose, "key", 0, None)
        await trio.testing.wait_all_tasks_blocked(0.1)
        assert (kv.attempts > 1) == immediate
        mock_clock.rate = 1


async def test_a_proposer_that_gets_nowhere_ends_on_time(
    mock_clock: trio.testing.MockClock,
) -> None:
    async with paxoskv.open_local_cluster(1) as cluster:

        async def start() -> float:
            cluster.stop(0)
            mock_clock.autojump_threshold = 0.001
            return trio.current_time()

        await create(cluster.addresses, ["key"])
        tally = await compete(Job(cluster.addresses, "naive", "key", 0, 6.0, 0), start)
    assert trio.current_time() == pytest.approx(6, abs=0.2)
    assert (tally.winners, tally.timeouts) == ([], 1)


# --- figures -----------------------------------------------------------------------------


def test_the_figures_of_a_duel() -> None:
    got = result_of(
        Tally(10.0, 11.5, 7, [0.1, 0.2, 0.6], [(1, 0), (2, 0), (3, 0)], 4, open_waits=[0.6]),
        Tally(10.5, 12.0, 5, [], [(1, 0), (3, 0)], 2, open_waits=[1.5]),
    )
    assert (got.rounds_per_second, got.decisions_per_second) == (6, 1.5)
    assert (got.rounds_per_decision, got.ballots_per_decision) == (4, 2)
    assert (got.median_ms, got.p99_ms) == pytest.approx((600, 1464))
    assert (got.longest_wait_ms, got.fairness) == (1500, 0.5), "the second proposer starved"


def test_a_livelock_has_rounds_and_no_made_up_figures() -> None:
    got = result_of(*(Tally(0.0, 2.0, n, [], [], n, open_waits=[2.0]) for n in (300, 100)))
    cells = [cell.strip() for cell in table.Table([PLAN]).line(got).strip("|").split("|")]
    assert cells == ["naive", "2", "200", "0.0", "-", "-", "2,000.0", "2,000.0", "starved", *"---"]
    assert "naive: two phases, immediate retry" in texts(plot([got]))


def test_repeated_duels_have_the_median_of_each_figure() -> None:
    one = result_of(Tally(0.0, 1.0, 100, [0.5], [(1, 0)], 1))
    runs = [
        replace(one, rounds_per_second=a, fairness=b)
        for a, b in ((9.0, 0.5), (1.0, 0.9), (2.0, 0.1))
    ]
    got = medians([*runs[:2], replace(runs[2], median_ms=None)])
    expected = replace(one, rounds_per_second=2, fairness=0.5, median_ms=None, repetitions=3)
    assert replace(got, runs=()) == expected
    assert [run.rounds_per_second for run in got.runs] == [9, 1, 2]
    assert medians([one, replace(one, starved=1), one]).starved == 1


def test_a_version_that_was_known_in_the_warm_up_is_checked_but_not_counted() -> None:
    early = Tally(0.0, 2.0, 1, [1.0], [(2, 0)], 1, earlier_winners=[(1, 0)])
    assert result_of(early, Tally(0.0, 2.0, 1, [], [(1, 0)], 1)).wins == (1, 0)
    with pytest.raises(DuelError, match="two winners"):
        result_of(early, Tally(0.0, 2.0, 1, [], [(1, 1)], 1))


def test_a_curve_of_the_plot_rises_with_its_figure() -> None:
    one = result_of(Tally(0.0, 1.0, 100, [0.5], [(1, 0)], 1))
    results = [replace(one, proposers=n, rounds_per_second=100.0 * n) for n in (4, 1, 2)]
    lines = ET.fromstring(plot(results)).iter(f"{SVG}polyline")
    curves = [points for line in lines if len(points := line.get("points").split()) == 3]
    (x1, y1), (x2, y2), (x4, y4) = (map(float, point.split(",")) for point in curves[0])
    assert x1 < x2 < x4
    assert y2 - y4 == 2 * (y1 - y2) > 0


def test_markup_stays_text() -> None:
    picture = Picture("<&>", 10, 10)
    picture.text(0, 0, "</text><script>&")
    assert texts(str(picture)) == ["</text><script>&"]


# --- the relay ---------------------------------------------------------------------------


async def test_a_relay_delays_both_ways_and_delays_do_not_add_up(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def echo(stream: trio.SocketStream) -> None:
        async for data in stream:
            await stream.send_all(data)

    autojump_clock.autojump_threshold = 0.05
    front, back = free_addresses(2)
    async with trio.open_nursery() as nursery, relays({front: back}, lambda _: Link(10.0)):
        await nursery.start(partial(trio.serve_tcp, echo, back.port, host=back.host))
        async with await trio.open_tcp_stream(*front) as stream:
            for data in b"a", b"b":
                await stream.send_all(data)
                await trio.sleep(1)
            got = [(await stream.receive_some(), trio.current_time()) for _ in range(2)]
        nursery.cancel_scope.cancel()
    assert got == [(b"a", 20), (b"b", 21)]


async def test_a_relay_without_a_server_closes_the_connection() -> None:
    front, back = free_addresses(2)
    async with (
        relays({front: back}, lambda _: Link(0.0)),
        await trio.open_tcp_stream(*front) as stream,
    ):
        assert await stream.receive_some() == b""


# --- the command -------------------------------------------------------------------------


@needs_rocksdict
@pytest.mark.slow
def test_json_lines_with_a_delay_and_a_key_each(tmp_path: Path) -> None:
    done = duel("--proposers 2 --strategy backoff --keys 2 --delay 25 --seconds 0.5 --json")
    assert done.exit_code == 0, done.output
    (line,) = map(json.loads, done.stdout.splitlines())
    assert (line["strategy"], line["proposers"]) == ("backoff", 2)
    assert line["rounds_per_second"] > 0
    assert line["rounds"] - 2 * line["decisions"] in range(-4, 5), "calls span the two ends"
    assert line["decisions_per_round_trip"] == pytest.approx(line["decisions"] / 10)
    assert line["longest_wait_ms"] >= 4 * 25
    assert "1 of 1 done" in done.stderr
    title = texts((tmp_path / "duel.svg").read_text())[0]
    assert title.endswith("up to 2 keys, 3 acceptors, 25 ms on every link")


@pytest.mark.cpu(4)
@needs_rocksdict
@pytest.mark.slow
def test_only_the_far_proposers_have_the_delay(tmp_path: Path) -> None:
    assert "--far needs a --delay" in duel("--far 1").stderr
    done = duel("--proposers 1,2 --strategy queued --keys 2 --delay 50 --far 1 --seconds 1 --json")
    far, both = map(json.loads, done.stdout.splitlines())
    assert far["median_ms"] >= 100 > both["median_ms"]
    assert both["longest_wait_ms"] >= 100
    title = texts((tmp_path / "duel.svg").read_text())[0]
    assert title.endswith("50 ms on the links of 1 of the proposers")


@pytest.mark.heavy
@needs_rocksdict
def test_the_default_strategies_run_without_etcd_and_write_a_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")
    page = tmp_path / "duel.md"
    done = duel(options := "--proposers 2 --acceptors 1 --seconds 0.02 --docs")
    assert done.exit_code == 0, done.output
    assert "etcd is skipped: apt-get install" in done.stderr
    rows = done.stdout.splitlines()[2:]
    assert [row.split()[1] for row in rows] == ["naive", "backoff", "fast", "queued", "set"]
    assert page.read_text().count("\n| ") == 1 + len(rows)
    assert f"`python -m bench duel {options}`: medians of 3 runs" in page.read_text()
    assert (tmp_path / "duel.svg").exists()


SWAPPED_VALUES = """
import trio
from bench.duel import proposer

async def first_version_only(self):  # or it may be dropped before the other proposer begins
    return await (self.set() if not self.winners else trio.sleep(0.01))

proposer.STRATEGIES["fast"] = proposer.STRATEGIES["fast"]._replace(call=first_version_only)
proposer.Proposer._value = lambda self: f"{1 - self._number} 0"  # so the loser seems to have won
trio.run(proposer.serve)
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "error"),
    [
        (SWAPPED_VALUES, "Error: version 1 of 'fast-2-0' had two winners: proposers 0 and 1"),
        ("raise SystemExit(5)", "ended with code 5"),
    ],
    ids=["two winners", "crash"],
)
@needs_rocksdict
def test_a_run_fails_and_leaves_no_process(
    code: str, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "PROPOSER", (sys.executable, "-c", code))
    monkeypatch.setenv("DUEL_TEST", str(tmp_path))
    done = duel("--proposers 2 --strategy fast --acceptors 1 --seconds 1")
    assert (done.exit_code, done.stdout) == (1, "")
    assert error in done.stderr
    assert not processes_with(f"DUEL_TEST={tmp_path}")


@pytest.mark.processes
@pytest.mark.parametrize(
    ("number", "has_proc", "error"),
    [
        (signal.SIGKILL, True, "acceptor 2 was killed by signal 9"),
        pytest.param(
            signal.SIGSTOP, True, "acceptor 2 was stopped by a signal", marks=pytest.mark.slow
        ),
        pytest.param(
            signal.SIGSTOP, False, "acceptor 2 has stopped answering", marks=pytest.mark.slow
        ),
    ],
)
@needs_rocksdict
def test_an_acceptor_that_fails_ends_the_run(
    number: signal.Signals, has_proc: bool, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = measure._duel

    async def with_a_failure(plan, arena, strategy, *more):
        if strategy == "set":
            arena.members[1].process.send_signal(number)
            monkeypatch.setattr(measure, "DEFAULT_TIMEOUT", 5 if has_proc else 2)
        return await real(plan, arena, strategy, *more)

    monkeypatch.setattr(measure, "_duel", with_a_failure)
    if not has_proc:  # so it looks like an acceptor that runs, but hangs
        monkeypatch.setattr(health, "check", lambda *_: None)
    done = duel("--proposers 1 --strategy fast,set --seconds 0.2 --json")
    assert done.exit_code == 1
    assert [json.loads(line)["strategy"] for line in done.stdout.splitlines()] == ["fast"]
    assert error in done.stderr
    assert "listening on" in done.stderr, "the end of its log"


@pytest.mark.processes
@needs_rocksdict
def test_a_real_duel_with_an_acceptor_down_and_an_idle_proposer() -> None:
    done = duel(
        "--proposers 2 --keys 2 --down 1 --strategy set --against queued --pause 60000 "
        "--delay 5 --seconds 1 --json"
    )
    assert done.exit_code == 0, done.output
    line = json.loads(done.stdout)
    assert (line["down"], line["seconds"]) == (1, 1)
    assert line["decisions_per_second"] == line["decisions"] == sum(line["wins"])
    assert line["wins"][0] <= 1 < line["wins"][1]
    assert line["rounds_per_decision"] > 1.5, "the fast path needs all three"


@pytest.mark.processes
@needs_rocksdict
@pytest.mark.slow
async def test_other_measurements_notice_a_member_that_has_failed() -> None:
    async def lose_a_member() -> None:
        async with PaxosKV().start() as cluster:
            await cluster.kill(0)
            cluster.check()
            cluster.processes[1].kill()
            await cluster.processes[1].wait()
            for check in cluster.check, partial(Processes.check, cluster):  # the latter: etcd's
                with pytest.raises(health.MemberError, match="was killed by signal 9"):
                    check()

    with pytest.raises(health.MemberError), unwrapped():  # the end of the block checks too
        await lose_a_member()


@pytest.mark.slow
@needs_rocksdict
def test_ctrl_c_keeps_the_results_so_far_and_leaves_nothing_else(tmp_path: Path) -> None:
    options = "--proposers 1,2 --strategy naive,backoff,fast --acceptors 1 --seconds 1 --plot"
    with subprocess.Popen(
        [sys.executable, "-m", "bench", "duel", *options.split(), tmp_path / "plot.svg"],
        cwd=ROOT,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        assert "rounds/s" in process.stdout.readline()
        os.killpg(process.pid, signal.SIGINT)
        _, said = process.communicate(timeout=60)
    assert process.returncode == 130, said
    assert "Traceback" not in said
    assert not processes_with(f"TMPDIR={tmp_path}")
    assert [file.name for file in tmp_path.iterdir()] == ["plot.svg"]


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ("--proposers 0", "1<=x<=128"),
        ("--proposers 1-8", "such as 1,2,4,8; not '1-8'"),
        ("--slow 0,5..50", "such as 1,2,4,8"),
        ("--proposers 1,,2", "--proposers"),
        ("--strategy fast,slow", "'slow' is not one of 'naive'"),
        ("--acceptors 0", "--acceptors"),
        ("--seconds nan", "not a number"),
        ("--seconds inf", "--seconds"),
        ("--delay -1", "--delay"),
        ("--keys 0", "--keys"),
        ("--docs --repetitions 2", "--docs needs at least 3 --repetitions"),
        ("--trace duel.png", "name it *.svg"),
        ("--plot nowhere/duel.svg", "not a writable directory"),
        ("--plot a.svg --trace a.svg", "the file of the plot"),
        ("--strategy etcd --trace a.svg", "cannot draw etcd"),
        ("--plot a.svg --csv a.svg", "must all differ"),
        ("--csv nowhere/a.csv", "not a writable directory"),
        ("--delay 1,nan", "not a number"),
        ("--work nan", "not a number"),
        ("--acceptors 3,5 --down 0,2", "--down 2 leaves no majority of 3"),
        ("--against slow", "'slow' is not one of"),
        ("--against etcd", "cannot mix etcd"),
        ("--simulate --strategy etcd", "cannot run etcd"),
        ("--simulate --strategy etcd-backoff", "cannot run etcd"),
        ("--against etcd-backoff", "cannot mix etcd"),
        ("--strategy etcd,etcd-backoff --trace a.svg", "cannot draw etcd"),
        ("--simulate --seconds 1", "lasts --round-trips"),
        ("--simulate --delay 0 --far 1", "--far needs a --delay"),
        *((f"--{each} 1", "needs --simulate") for each in ("jitter", "round-trips")),
        ("--conflicts 0,101", "0<=x<=100"),
        ("--conflicts nan", "not a number"),
        ("--slow -1", "0<=x<=5000"),
        ("--slow nan", "not a number"),
        ("--slow 0,5 --keys 1,2", "leave out --keys"),
        ("--slow 5 --delay 5 --far 1", "leave out --far"),
        ("--slow 5 --conflicts 0", "raise --conflicts"),
        ("--rate 0", "--rate"),
        ("--rate 1e6", "more than 1,000,000 operations"),
        ("--repetitions 1000000", "duels are too many"),
        pytest.param(
            " ".join(f"--{each} {HUNDRED}" for each in ("keys", "delay", "rate", "conflicts")),
            "duels are too many",
            id="combinations",
        ),
        *(
            pytest.param(f"--{each} {'9' * 4000}", "at most 40 digits", id=f"long {each}")
            for each in ("seed", "keys", "far", "down", "repetitions")
        ),
    ],
)
def test_wrong_usage(
    wrong: str, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Etcd, "missing", lambda _: pytest.fail("this may build for a minute"))
    done = duel(wrong)
    assert done.exit_code == 2
    assert error in done.stderr


def test_etcd_that_is_asked_for_by_name_must_be_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    done = duel("--strategy etcd")
    assert done.exit_code == 1
    assert "etcd cannot be measured: apt-get install" in done.stderr


@pytest.mark.slow
def test_the_links_between_the_members_of_etcd_are_delayed_too() -> None:
    if missing := Etcd().missing():  # this builds its client
        pytest.skip(missing)
    done = duel("--proposers 2 --strategy etcd --delay 20 --seconds 1 --json")
    assert done.exit_code == 0, done.output
    line = json.loads(done.stdout)
    assert line["rounds"] > line["decisions"] > 0
    assert line["rounds_per_second"] <= 2 / 0.08, "to a member, on to another one, and back"


@pytest.mark.slow
def test_backoff_saves_rounds_of_etcd() -> None:
    if missing := Etcd().missing():
        pytest.skip(missing)
    done = duel("--proposers 12 --strategy etcd,etcd-backoff --delay 5 --seconds 2 --json")
    assert done.exit_code == 0, done.output
    racing, pausing = (json.loads(each)["rounds_per_decision"] for each in done.stdout.splitlines())
    assert pausing < racing * 2 / 3


@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("queued", marks=pytest.mark.processes),
        pytest.param("etcd", marks=pytest.mark.slow),
    ],
)
@needs_rocksdict
def test_a_real_duel_completes_or_leaves_open_each_operation_of_its_seed(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if missing := strategy == "etcd" and Etcd().missing():
        pytest.skip(missing)
    seen = []

    def spy(plan, jobs, tallies, others):
        seen.extend(zip(jobs, tallies, strict=True))
        return summarize(plan, jobs, tallies, others)

    monkeypatch.setattr(measure, "summarize", spy)
    options = "--proposers 2 --acceptors 1 --seconds 1 --conflicts 50 --rate 20000 --seed 7 --json"
    done = duel(options, "--strategy", strategy)
    assert done.exit_code == 0, done.output
    line = json.loads(done.stdout)
    assert [line[each] for each in ("conflicts", "rate", "seed", "simulated")] == [
        50,
        2e4,
        7,
        False,
    ]
    plan = replace(PLAN, seconds=1, rate=2e4, seed=7)
    assert [job.arrivals for job, _ in seen] == [j.arrivals for j in plan.jobs("", 2, 0, [], [])]
    for job, tally in seen:
        assert len(tally.latencies) + len(tally.open_waits) == len(job.arrivals)
    assert 0 < sum(tally.private_wins for _, tally in seen) < line["decisions"]


# --- a user's strategy -------------------------------------------------------------------


@pytest.fixture
def mine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The example of docs/duel.md, in the current directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    (code,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/duel.md").read_text(), re.DOTALL)
    (file := tmp_path / "mine.py").write_text(code)
    return file


CONTENDED = "--acceptors 1 --seconds 1 --delay 5"
"""With a delay, the rounds of two proposers overlap even on one core."""


@pytest.mark.processes
@needs_rocksdict
def test_a_users_function_is_measured_and_plotted(mine: Path) -> None:
    Path("é <b>&:.py").write_text(
        "import mine\n"
        "print('loaded')\n"
        "def f(*arguments):\n"
        "    print('called')\n"
        "    return mine.patient(*arguments)\n"
    )
    name = "é <b>&:.py:f"
    done = duel(f"{CONTENDED} --proposers 2 --json --plot a.svg --strategy", f"{name},backoff")
    assert done.exit_code == 0, done.output
    assert [json.loads(line)["strategy"] for line in done.stdout.splitlines()] == [name, "backoff"]
    assert f"{name}: two phases, custom backoff" in texts(Path("a.svg").read_text())


@pytest.mark.processes
@needs_rocksdict
def test_a_function_that_fails_in_a_duel_ends_the_run_with_the_figures_so_far(mine: Path) -> None:
    mine.write_text("def f(lost, round_trip):\n    return 0 / (round_trip < 0.005)")
    done = duel(f"{CONTENDED} --proposers 1,3 --plot a.svg --strategy mine.py:f")
    assert done.exit_code == 1
    assert re.search(r"Error: mine.py:f\(1, \S+\) failed in line 2: ZeroDivision", done.stderr)
    assert done.stdout.count("mine.py:f") == 1
    assert Path("a.svg").exists()


@pytest.mark.parametrize(
    ("code", "strategy", "error"),
    [
        ("", "mien.py:patient", "mien.py: No such file"),
        ("", ".:patient", "Is a directory"),
        ("", "mine.py", "nor FILE.py:FUNCTION"),
        ("", "mine.py:pateint", "no function 'pateint'; it has patient"),
        ("", "mine.py:random", "no function 'random'"),
        ("", "mi\x1bne.py:patient", "rename the file"),
        ("", "mine.py:patient --docs", "only built-in strategies"),
        ("def f(:", "mine.py:f", "failed: SyntaxError"),
        ("raise SystemExit", "mine.py:f", "failed in line 1: SystemExit"),
        ("def f(lost): return 0", "mine.py:f", "takes 1 positional argument"),
        ("async def f(*_): return 0", "mine.py:f", "not an async one"),
        *(
            (f"def f(*_): return {pause}", "mine.py:f", "number of seconds")
            for pause in ("None", "'1'", "-1", "True", "float('nan')", "float('inf')")
        ),
    ],
)
def test_a_wrong_strategy_is_explained_before_anything_runs(
    code: str, strategy: str, error: str, mine: Path
) -> None:
    mine.write_text(code or mine.read_text())
    done = duel(f"--strategy {strategy}")
    assert done.exit_code == 2
    assert error in done.stderr


async def test_a_fault_of_the_function_is_not_taken_for_a_lost_version() -> None:
    class InDoubt:
        """A client whose backoff function has failed after an Accept was sent."""

        async def set(self, *_: object) -> None:
            raise paxoskv.Unavailable("it may be written") from StrategyError("the fault")

    with pytest.raises(StrategyError, match="the fault"):
        await Proposer(InDoubt(), "key", 0).set()


def test_odd_and_long_names_fit_the_table_and_the_plot() -> None:
    names = ["a|<b>.py:my_f", "long/" * 40 + "mine.py:f", "backoff"]
    one = result_of(Tally(0.0, 1.0, 100, [0.5], [(1, 0)], 1))
    results = [replace(one, strategy=name) for name in names]
    layout = table.Table([replace(PLAN, strategies=names)])
    lines = [*layout.head().splitlines(), *map(layout.line, results)]
    assert len({*map(len, lines)}) == 1
    assert lines[2].startswith(r"| a\|\<b>.py:my_f ")
    svg = ET.fromstring(plot(results))
    assert len({each.get("fill") for each in svg.iter(f"{SVG}polygon")} - {"none"}) == len(names)
    for label in svg.findall(f"{SVG}text[@text-anchor='start']"):
        assert float(label.get("x")) + text_width(label.text) <= float(svg.get("width"))


@pytest.mark.slow
@needs_rocksdict
def test_a_trace_shows_the_pauses_of_a_users_function(mine: Path) -> None:
    mine.write_text("def f(lost, round_trip): return 3.7 * round_trip")
    done = duel("--proposers 3 --seconds 0.01 --strategy backoff,mine.py:f --trace a.svg")
    assert done.exit_code == 0, done.output
    assert "backs off: 3.7 round trips" in texts(Path("a.svg").read_text())


# --- the trace ---------------------------------------------------------------------------


@pytest.fixture(scope="module")
def traced() -> trace.Trace:
    return trio.run(trace.record, "backoff", 2, 3)


@pytest.mark.slow
def test_a_trace_has_each_round_and_where_it_was_cancelled(traced: trace.Trace) -> None:
    assert any(end.replies == 2 for end in traced.round_ends)
    for end in traced.round_ends:
        own = [
            each
            for each in traced.exchanges
            if each.proposer == end.proposer
            and isinstance(each.request, Prepare | Accept)
            and end.began <= each.sent < end.time
        ]
        assert len({each.frame for each in own}) == 1
        arrived = [each for each in own if each.reply is not None and each.returned <= end.time]
        assert 1 <= end.replies <= len(arrived)
    for each in traced.exchanges:
        assert each.arrived - each.sent >= traced.link_delay_ms(each.proposer, each.acceptor) / 1e3


@pytest.mark.slow
def test_the_diagram_says_that_what_the_proposers_learned_was_chosen(traced: trace.Trace) -> None:
    labels = texts(diagram(traced))
    assert {"proposer X", "proposer Y", "acceptor A", "acceptor C"} <= {*labels}
    for wanted in r"Prepare v1, \d+X", r"Promise \d+Y", "quorum: 2 of 3 replied":
        assert any(re.fullmatch(wanted, label) for label in labels)
    learned = {f"v{each.ver} is chosen: “{'xy'[each.winner]}”" for each in traced.outcomes}
    chosen = [label for label in labels if " is chosen: " in label]
    assert learned <= {*chosen}
    if traced.complete:
        assert len(chosen) == 2
        assert any(label.startswith(("Refusal", "Chosen")) or "; " in label for label in labels)
    no_quorum = replace(traced, exchanges=[e for e in traced.exchanges if e.acceptor == 0])
    assert not [label for label in texts(diagram(no_quorum)) if " is chosen: " in label]


@pytest.mark.slow
def test_the_diagram_of_set_shows_only_real_turns_and_versions() -> None:
    of_set = trio.run(trace.record, "set", 2, 3)
    labels = texts(diagram(of_set))
    assert not [label for label in labels if "v-" in label]
    turns = [each for each in of_set.exchanges if isinstance(each.request, Turn)]
    assert 0 < sum(label.startswith("your turn") for label in labels) <= len(turns)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["set", "get-set"])
def test_the_diagram_explains_its_messages_and_ballots(strategy: str, tmp_path: Path) -> None:
    file = tmp_path / "trace.svg"
    done = duel(f"--simulate --proposers 2 --round-trips 2 --strategy {strategy} --trace", file)
    assert done.exit_code == 0, done.output
    labels = texts(file.read_text())
    assert {"Read v2", "Report: no vote", "Forget: cancels the Watch"} <= {*labels}
    assert not {"Find", "Found", "Watch"} & {*labels}
    for begin in "A retry adds a random 1 to 16", "Ballot 0 is", "While a set queues":
        assert any(label.startswith(begin) for label in labels)
    loss = next(index for index, label in enumerate(labels) if label.startswith("has lost v1"))
    assert loss < labels.index("joins the wait queue")


@pytest.mark.slow
def test_the_diagram_counts_no_refusal_towards_a_quorum(traced: trace.Trace) -> None:
    refusals = [
        replace(each, reply=Refusal(each.request.ballot, None, NO_TOP))
        for each in traced.exchanges
        if isinstance(each.request, Prepare | Accept) and each.reply is not None
    ]
    labels = texts(diagram(replace(traced, exchanges=refusals)))
    assert "refused: 2 of 3 replied" in labels
    assert "quorum: 2 of 3 replied" not in labels


@pytest.mark.slow
def test_no_labels_of_the_diagram_overlap(traced: trace.Trace) -> None:
    boxes = []
    for text in ET.fromstring(diagram(traced)).iter(f"{SVG}text"):
        width = text_width(text.text, float(text.get("font-size", 13)))
        before = {"start": 0, "middle": width / 2, "end": width}[text.get("text-anchor")]
        left = float(text.get("x")) - before
        boxes.append((left, left + width, float(text.get("y")), text.text))
    for (left, right, y, one), (left2, right2, y2, other) in combinations(boxes, 2):
        assert abs(y - y2) >= 15 or right <= left2 or right2 <= left, (one, other)


@pytest.mark.slow
@needs_rocksdict
def test_the_command_draws_a_trace_of_the_strategy_that_it_measures(tmp_path: Path) -> None:
    file = tmp_path / "trace.svg"
    done = duel("--proposers 1,2 --strategy queued --acceptors 1 --seconds 0.01 --trace", file)
    assert done.exit_code == 0, done.output
    assert {"Accept v1, “x” at 0", "Accept v1, “y” at 0"} <= {*texts(file.read_text())}
