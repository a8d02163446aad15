"""The benchmarks run, and measure what they say. No speed is asserted, and no peer is needed."""

from __future__ import annotations

import json
import math
import os
import sys
import time
from array import array
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from bench import __main__ as cli
from bench import growth, pages, report, workloads
from bench.load import Load, Measured, measured, run
from bench.statistics import (
    fairness,
    handovers,
    jain,
    longest_gap,
    longest_wait,
    percentile,
    summarize,
)
from bench.summary import summary
from bench.systems.echo import Echo
from bench.systems.etcd import Etcd
from bench.systems.paxoskv import PaxosKV
from bench.systems.pysyncobj import PySyncObj
from bench.systems.zookeeper import ZooKeeper
from bench.usage import Usage, busy, disk, memory, processor_time
from bench.workloads import WORKLOADS, Interleaved, Outage, Scale

from .conftest import needs_rocksdict

MACHINE = {"cores": "2", "processor": "a", "memory": "1 GiB", "system": "Linux", "python": "3"}


def bench(*arguments: str) -> Result:
    return CliRunner().invoke(cli.main, arguments)


def test_percentile() -> None:
    assert percentile([3, 1, 2], 50) == 2
    assert percentile([1, 2], 50) == 1.5
    assert percentile(range(1001), 99.9) == 999
    assert math.isnan(percentile([], 50))


def test_jain() -> None:
    assert jain([5, 5, 5]) == 1
    assert jain([9, 0, 0]) == pytest.approx(1 / 3)
    assert math.isnan(jain([0, 0]))


def test_longest_gap() -> None:
    assert longest_gap([1, 2, 6, 7], 0, 8) == 4
    assert longest_gap([-1, 1], 0, 9) == 8, "a gap that lasts to the end must count"
    assert longest_gap([], 2, 5) == 3


def test_a_caller_that_never_gets_an_answer_has_the_longest_wait() -> None:
    completed = [0.5, 1.0, 1.5, 2.0, 2.5]
    even = Measured(0.0, 3.0, completed, [0.5] * 5, [0, 1, 0, 1, 0], callers=2)
    assert longest_wait(even, 0.0) == 1.0
    assert longest_wait(replace(even, callers=3), 0.0) == 3.0
    assert longest_wait(replace(even, callers=3), 2.0) == 1.0
    assert fairness(replace(even, by=[0, 0, 0, 0, 0])) == 0.5


def test_a_lock_passes_from_the_end_of_one_holder_to_the_beginning_of_another() -> None:
    held = Measured(0.0, 20.0, [2.0, 14.0, 6.0, 9.0], [1.0, 2.0, 3.0, 1.0], [0, 0, 1, 1], callers=2)
    passed = handovers(held)
    assert (passed.completed, passed.took, passed.by) == ([3.0, 12.0], [1.0, 3.0], [1, 0])
    with pytest.raises(RuntimeError, match="callers 0 and 1 held the lock at once"):
        handovers(replace(held, took=[1.0, 2.0, 4.5, 1.0]))


def test_summarize() -> None:
    used = Usage(members=0.4, clients=0.2, machine=1.0)
    got = summarize(Measured(0.0, 2.0, [1.0, 2.0], [0.001, 0.003], [0, 1], 2, errors=1, used=used))
    assert (got["rate"], got["median"], got["errors"]) == (1, 2, 1)
    assert (got["clients"], got["members"]) == (1e5, 2e5)
    assert got["others"] == pytest.approx(0.4 / 2 / (os.cpu_count() or 1) * 100)
    json.dumps(summarize(Measured(0.0, 2.0, [], [], [], 2)))


def test_the_samples_of_all_clients_are_merged_and_cut_to_the_measured_time() -> None:
    said = [[1, 0.5, 0.1, 0, 1.5, 0.2, 1], [2, 1.2, 0.3, 0, 3.5, 0.4, 1]]
    outputs = [array("d", numbers).tobytes() for numbers in said]
    got = measured(Load("put", callers=4, processes=2, seconds=2.0), outputs, 1.0, Usage())
    assert (list(got.completed), list(got.took), list(got.by)) == ([1.5, 1.2], [0.2, 0.3], [1, 2])
    assert (got.callers, got.errors, got.seconds) == (4, 3, 2.0)


def test_processor_time_and_memory_are_those_of_a_process() -> None:
    if not Path("/proc/self/stat").exists():
        pytest.skip("there is no /proc")
    before = processor_time(os.getpid()), time.process_time(), busy(), memory(os.getpid())
    while time.process_time() < before[1] + 0.1:
        pass
    block = b"x" * 50_000_000
    used = processor_time(os.getpid()) - before[0]
    assert used == pytest.approx(time.process_time() - before[1], abs=0.03)
    assert busy() - before[2] >= used - 0.03
    assert len(block) <= memory(os.getpid()) - before[3] < 2 * len(block)


def test_disk_counts_what_files_take_and_not_their_length(tmp_path: Path) -> None:
    (tmp_path / "below").mkdir()
    empty = disk(tmp_path)
    (tmp_path / "below" / "full").write_bytes(os.urandom(100_000))
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(10_000_000)
    assert 100_000 <= disk(tmp_path) - empty < 200_000


CLIENT = """
import sys, time
from array import array
from bench.load import parse, wait_for_go, write_samples
load, _ = parse(sys.argv[1:])
ready = time.time()
wait_for_go()
time.sleep(load.seconds)
samples = array("d")
for step in range(10_000):
    samples.extend((ready + step / 100, step / 100, step % load.callers))
write_samples(samples, 7)
"""


class Steady:
    """A target whose clients claim a hundred calls a second each, whatever the machine does.

    Each call claims to have taken all the time since its client was ready.
    """

    pids = (os.getpid(),)

    def client(self, load: Load) -> list[str]:
        return [sys.executable, "-c", CLIENT, "--addresses=none"]


async def test_a_load_is_measured_from_the_end_of_its_warm_up_on() -> None:
    load = Load("put", callers=4, seconds=0.5, processes=2, warm_up=0.3)
    got = await run(Steady(), load)
    assert min(got.took) >= load.warm_up
    assert got.ended <= time.time()
    assert len(got.completed) == pytest.approx(100, abs=2)
    assert all(got.began <= at <= got.ended for at in got.completed)
    assert {*got.by} == {0, 1, 2, 3}
    assert got.errors == 14


async def test_a_client_that_fails_is_an_error() -> None:
    class Broken(Steady):
        def client(self, load: Load) -> list[str]:
            return [sys.executable, "-c", "print('ready'); raise SystemExit(1)"]

    with pytest.raises(RuntimeError, match="a client of Broken failed"):
        await run(Broken(), Load("put", seconds=0.1))


async def test_every_operation_of_paxoskv_and_of_the_echo_is_measured() -> None:
    loads = [
        *(
            Load(operation, callers=2, seconds=0.1, warm_up=0.0)
            for operation in ("set", "put", "get")
        ),
        Load("first", callers=2, seconds=0.01, warm_up=0.0),
        Load("duel", callers=4, seconds=0.1, warm_up=0.0, processes=2),
        Load("lock", callers=2, seconds=0.2, warm_up=0.0, processes=2),
    ]
    records: list[dict[str, Any]] = []
    await Interleaved("calls", [PaxosKV(), Echo()], loads, 1).measure(records.append)
    assert [(record["operation"], record["system"]) for record in records] == [
        ("set", "paxoskv"),
        ("put", "paxoskv"),
        ("put", "echo"),
        ("get", "paxoskv"),
        ("get", "echo"),
        ("first", "paxoskv"),
        ("duel", "paxoskv"),
        ("lock", "paxoskv"),
    ]
    assert all(record["errors"] == 0 for record in records)


async def test_an_outage_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "BEFORE", 0.3)
    monkeypatch.setattr(workloads, "AFTER", 0.5)
    records: list[dict[str, Any]] = []
    await Outage(PaxosKV(), "stop", "duel", 2).measure(records.append)
    (record,) = records
    assert record["member"] == "member 3"
    assert 0 < record["gap"] <= record["wait"] < 600


async def test_a_replacement_and_the_doors_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.doors.CALLS", {2: 4})
    records: list[dict[str, Any]] = []
    await workloads.Replacement(50, before=0.1).measure(records.append)
    await workloads.Doors().measure(records.append)
    replacement, *doors = records
    assert replacement["copy"] > 0 < replacement["during"]
    assert [each["more"] == 0 for each in doors] == [True, False, False]
    assert "| get, asyncio, 2 callers |" in report.tables(records)


async def test_growth_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "READ", 7)
    records: list[dict[str, Any]] = []
    await workloads.Growth([20, 50]).measure(records.append)
    assert [record["keys"] for record in records] == [20, 50]
    sizes = {"workload", "disk", "memory", "processor"}  # so few keys may take nothing
    for record in records:
        assert {*record} >= {column.field for column in report.GROWTH}
        assert all(number > 0 for name, number in record.items() if name not in sizes)
    assert "| 50 keys |" in report.tables(records)
    assert report.line(records[1]).startswith("growth   paxoskv   50 keys ")


def test_names_of_keys_differ_and_are_scattered() -> None:
    names = [growth.key(number) for number in range(1000)]
    assert len({*names}) == 1000
    assert sum(one < other for one, other in pairwise(names)) < 700


@pytest.mark.parametrize("name", WORKLOADS)
def test_each_workload_can_be_planned_without_peers(name: str) -> None:
    parts = WORKLOADS[name](Scale(), [PaxosKV()])
    assert sum(part.seconds for part in parts) > 10


def test_each_member_fails_under_writers_of_one_key_but_of_others_only_the_leader() -> None:
    systems = [PaxosKV(), Etcd(), ZooKeeper(), PySyncObj(), Echo()]
    outages = WORKLOADS["failover"](Scale(repetitions=1), systems)
    struck = [
        (outage.system.name, outage.event, outage.member)
        for outage in outages
        if isinstance(outage, Outage) and outage.operation == "duel"
    ]
    assert sorted(struck) == sorted(
        (system, event, member)
        for event in ("kill", "stop")
        for system, members in (("paxoskv", 3), ("etcd", 1), ("PySyncObj", 1))
        for member in range(members)
    )


def recorded() -> list[dict[str, Any]]:
    """Return a small made-up result of every workload. All of etcd takes twice as long."""
    records: list[dict[str, Any]] = []
    for factor, system in enumerate(("paxoskv", "etcd"), 1):
        numbers = {"rate": 600 / factor, "median": 2.0 * factor, "p99": 9.0, "errors": 0}
        numbers |= {"clients": 10.4 * factor, "members": 20.4 * factor, "others": 3.0}
        base = {"system": system, **numbers}
        operations = ("set", "put", "get", "first") if system == "paxoskv" else ("put", "get")
        records += [
            {"workload": "calls", "operation": operation, "callers": callers, **base}
            for callers in (1, 64, 256)
            for operation in operations
        ]
        duel = {"operation": "duel", "callers": 16, "fairness": 0.5}
        records.append({"workload": "duel", **duel, **base})
        records.append({"workload": "lock", **duel, "operation": "lock", "callers": 8, **base})
        for event in ("kill", "stop"):
            for operation in ("put", "duel"):
                for member, gap in ("member 1", 12.0), ("member 2", 500.0), ("member 2", 502.0):
                    numbers = {"gap": gap * factor, "wait": 5.0, "before": 9.0, "after": 8.0}
                    varied = {"event": event, "operation": operation, "member": member}
                    records.append(
                        {"workload": "failover", "system": system, "errors": 0, **varied, **numbers}
                    )
        stalls = {"operation": "set", "callers": 64, "p999": 9.0, "longest": 30.0 * factor}
        records.append({"workload": "stalls", **stalls, **base})
    for workload in ("doors", "members", "processes", "distance", "tls", "degraded"):
        values = {column.field: 3.0 for column in report.COLUMNS[workload]}
        varied = {"operation": "get, threads", "callers": 1, "keys": 10}
        records.append({"workload": workload, "system": "paxoskv", **varied, **values})
    for keys in (10_000, 100_000):
        values = {column.field: keys / 100 for column in report.GROWTH}
        records.append({"workload": "growth", "keys": keys, **values})
    return records


def test_the_summary_begins_with_set_beside_the_put_of_etcd() -> None:
    lines = summary(MACHINE, recorded()).splitlines()
    assert lines[2] == "| one `set` of a new key, median | 2.00 ms | 4.00 ms | 2.00 x |"
    assert lines[3] == "| `set` of a new key, 64 callers | 600/s | 300/s | 2.00 x |"
    assert lines[4].startswith("| `set` of a new key, 256 callers | 600/s |")
    assert (
        "| processor time of a `set`: client + members | 10 + 20 = 30 µs | 21 + 41 = 62 µs "
        "| 2.00 x |"
    ) in lines
    assert "| their fairness (Jain's index; 1 is even) | 0.50 | 0.50 |  |" in lines
    worst = [line for line in lines if "of one key |" in line and "killed" in line]
    assert [line.split(" | ")[1] for line in worst] == ["501 ms"]
    assert lines[-1].endswith("other processes used 3 % of the processors meanwhile")


def test_tables() -> None:
    text = report.tables(recorded())
    assert all(f"## {workload}\n" in text for workload in WORKLOADS)
    assert "| kill member 2, one key | paxoskv | 501 | 500 … 502 | 5 | 9 | 8 | 0 |" in text
    assert "| new keys, keys/s | 100 | 1,000 (0.10 x) |" in text
    assert "| disk, bytes/key | 100 | 1,000 (10.00 x) |" in text
    assert all(report.line(record) for record in recorded())


@pytest.fixture
def readme(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A README with old figures. Results are looked for beside it."""
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    (tmp_path / "README.md").write_text(f"before\n{pages.BEGIN}stale\n{pages.END}after\n")
    return tmp_path / "README.md"


def test_the_documents_get_the_newest_result_of_each_workload(readme: Path, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    report.save(tmp_path / "1.json", MACHINE, recorded())
    locks = [{**each, "median": 7.0} for each in recorded() if each["workload"] == "lock"]
    report.save(tmp_path / "2.json", MACHINE, 3 * locks)
    done = bench("readme", "--pictures", str(tmp_path / "copy" / "pictures"))
    assert done.exit_code == 0, done.output
    front, page = readme.read_text(), (tmp_path / "docs" / "figures.md").read_text()
    assert front.startswith(f"before\n{pages.BEGIN}")
    assert front.endswith(f"{pages.END}after\n")
    assert "stale" not in front
    for text in front, page:
        assert "8 processes, median | 7.00 ms | 7.00 ms |" in text
        assert "64 callers | 600/s | 300/s |" in text
    assert "--only lock` | 3 | 3 % |" in page
    for name in "pictures/duel.svg", "pictures/throughput.svg":
        assert f"({name})" in page
        assert (tmp_path / "docs" / name).stat().st_size > 1000
        assert (tmp_path / "copy" / name).stat().st_size > 1000


def test_no_document_is_written_unless_all_is_there(readme: Path, tmp_path: Path) -> None:
    report.save(tmp_path / "1.json", MACHINE, recorded()[:-2])
    assert "measure first: python -m bench full --only growth\n" in bench("readme").stderr
    report.save(tmp_path / "2.json", {**MACHINE, "cores": "64"}, recorded()[-2:])
    assert "2.json is of 64 cores" in bench("readme").stderr
    report.save(tmp_path / "3.json", MACHINE, recorded()[-2:])
    readme.write_text(pages.BEGIN)
    assert "the README needs these two lines" in bench("readme").stderr
    assert not (tmp_path / "docs").exists()


@needs_rocksdict
def test_one_workload_runs_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli, "QUICK", Scale(peers=(), stall_seconds=2.0))
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    done = bench("quick", "--only", "stalls")
    assert done.exit_code == 0, done.output
    assert "this takes about" in done.stderr
    assert "| set, 64 callers | paxoskv |" in done.stdout
    (result,) = tmp_path.glob("*.json")
    assert [record["workload"] for record in report.load(result)[1]] == ["stalls"]


@pytest.mark.parametrize(
    ("arguments", "names", "keys"),
    [
        ("quick --only latency --only throughput", {"calls"}, (10_000, 100_000)),
        ("full --only recovery --most-keys 30000", {"growth"}, (10_000, 30_000)),
        ("full --only growth --most-keys 1000", {"growth"}, (1_000,)),
        ("full --only members --keys 300000", {"members"}, (10_000, 100_000)),
    ],
)
def test_aliases_select_workloads_and_sizes(
    arguments: str, names: set[str], keys: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = []
    monkeypatch.setattr(cli, "run", lambda scale, only: runs.append(({*only}, scale.keys)))
    assert bench(*arguments.split()).exit_code == 0
    assert runs == [(names, keys)]


@pytest.mark.parametrize(
    "wrong", [["slow"], ["quick", "--only", "nothing"], ["full", "--keys", "7"], ["readme", "x"]]
)
def test_wrong_usage(wrong: list[str]) -> None:
    done = bench(*wrong)
    assert done.exit_code == 2
    assert "Error: " in done.stderr


def test_a_missing_peer_is_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert Etcd().missing() == "etcd is skipped: apt-get install etcd-server etcd-client"
    assert ZooKeeper().missing() == "ZooKeeper is skipped: apt-get install zookeeper"
