"""The duel on an existing cluster: it touches only its own keys, and notices a lost write."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import ssl
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import paxoskv
from bench.duel import timeline, verdict
from bench.duel.meeting import PART_BYTES, Meeting, Target
from bench.duel.plot import plot
from bench.duel.proposer import Job, Tally
from bench.duel.results import DuelError, Plan, Result, medians, summarize
from bench.duel.table import Table
from bench.harness.cluster import PAXOSKV, Acceptor, acceptor_processes, free_addresses, run_command
from bench.systems.etcd import Etcd
from paxoskv._base.tasks import map_concurrently
from tests.support.waiting import eventually

from .duels import duel, processes_with, texts
from .machines import Machines, machines

SHORT = "--proposers 2 --strategy set --seconds 0.3"
LONG = "--proposers 2 --strategy set --seconds 300"
PLAN = Plan([2], ["set"], acceptors=3, seconds=6.0, keys=1, delay_ms=0.0, trip_ms=1.0)
JOBS = [Job([], "set", "key", number, 6.0, 0.0) for number in range(2)]


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Machines]:
    async with machines(tmp_path) as made:
        yield made


def cluster_of(members: Sequence[Acceptor]) -> str:
    return "--cluster=" + ",".join(each.address for each in members)


async def keys_of(members: Sequence[Acceptor], context: ssl.SSLContext | None = None) -> list[str]:
    addresses = [each.address for each in members]
    async with paxoskv.open_kv(addresses, timeout=30, ssl_context=context) as kv:
        return [name async for name in kv.children("", "")]


def tally(*wins: tuple[int, float], timeouts: int = 0) -> Tally:
    """Return that of a proposer that has won these versions at these times."""
    acknowledged = [(False, ver, at) for ver, at in wins]
    return Tally(0, 6, 9, [0.1], [], timeouts=timeouts, acknowledged=acknowledged)


def result_of(*tallies: Tally) -> Result:
    return replace(timeline.added(summarize(PLAN, JOBS, tallies, 0.0), tallies), verified=3)


# --- options -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "named"),
    [
        *(
            (f"--cluster 127.0.0.1:1 {each}", f"{each.split()[0]} excludes --cluster")
            for each in ("--delay 5", "--down 1", "--simulate", "--acceptors 3", "--trace t.svg")
        ),
        *(
            (f"--simulate {each}", f"{each.split()[0]} needs --cluster")
            for each in ("--machines 2", "--prefix a/", "--name a", "--wait 5", "--ca a")
        ),
        ("--cluster 127.0.0.1:1 --strategy set,etcd", "--cluster cannot run etcd"),
        ("--cluster 127.0.0.1:1 --against etcd", "--against cannot mix etcd"),
        ("--cluster 127.0.0.1:1 --ca a", "--ca, --cert and --key: all three"),
        ("--cluster 127.0.0.1:1 --prefix bench", "--prefix must end with a slash"),
        ("--cluster 127.0.0.1:1 --prefix .gateway/", "outside .gateway/"),
        ("--cluster 127.0.0.1:1 --name a|b", "--name takes"),
        ("--cluster 127.0.0.1:1 --machines 33", "--machines"),
        ("--cluster 127.0.0.1:port", "--cluster"),
    ],
)
def test_options_that_do_not_go_with_a_cluster(options: str, named: str) -> None:
    done = duel(options)
    assert done.exit_code == 2
    assert named in done.stderr.splitlines()[-1]


def test_the_environment_names_no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAXOSKV_CLUSTER", str(free_addresses(1)[0]))
    monkeypatch.setenv("PAXOSKV_CA", "missing.pem")
    done = duel("--simulate --round-trips 5 --proposers 1 --strategy set --json")
    assert done.exit_code == 0, done.output
    assert not {"timeline", "verified", "longest_pause_ms"} & {*json.loads(done.stdout)}


def test_a_cluster_that_is_not_there() -> None:
    [address] = free_addresses(1)
    done = duel(f"--cluster {address}")
    assert (done.exit_code, done.stdout) == (1, "")
    assert re.match(f"Error: no quorum .*{address}.*refused", done.stderr.splitlines()[-1])


# --- the verdict and the timeline --------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        ([1], [2], None),
        ([1, 2], [2], "version 2 of 'key' had two winners: proposers 0 and 1"),
        ([1, 1], [], "version 1 of 'key' had two winners: proposers 0 and 0"),
        ([1, 3], [2], "missing: proposer 0 has won version 3 of 'key', but the cluster has no"),
        ([2], [], "missing: .* but the cluster has that of proposer 1"),
    ],
)
async def test_wins_are_compared_and_read_back(
    first: list[int], second: list[int], error: str | None
) -> None:
    tallies = [tally(*((ver, 0.0) for ver in each)) for each in (first, second)]
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        for ver, value in enumerate([None, "0 1", "1 2"]):
            await kv.set("key", ver, value)
        if error is None:
            assert await verdict.verify(kv, JOBS, tallies) == 2
        else:
            with pytest.raises(DuelError, match=error):
                await verdict.verify(kv, JOBS, tallies)


async def test_a_canary_of_an_earlier_duel_does_not_count() -> None:
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        async with verdict.canaries(kv, "a/", 7, seconds=1) as keys:
            await trio.sleep(1.1)
        await verdict.verify_canaries(kv, keys, 7)
        await kv.put("a/canary/2", 6)
        with pytest.raises(DuelError, match="write is missing: that of 'a/canary/2'"):
            await verdict.verify_canaries(kv, keys, 7)


def test_the_timeline_shows_the_worst_run_and_the_last_line_all_timeouts() -> None:
    steady = result_of(tally(*((ver, ver + 0.5) for ver in range(6))), tally())
    halted = result_of(tally((1, -0.2), (2, 0.1), (3, 0.9)), tally((4, 4.4), timeouts=2))
    result = medians([steady, halted, steady])
    assert (result.timeline, result.verified, result.timeouts) == ((2, 0, 0, 0, 1, 0), 9, 0)
    title = "set, 2 proposers: longest pause 3,500 ms, at 0.9 s"
    assert timeline.text([result]).splitlines()[1:] == [
        f"{title}. Decisions in each second:",
        "    0 s      2      0      0      0      1      0",
    ]
    assert title in texts(plot([result]))
    assert "timeouts: 2 calls" in verdict.sentence([result])
    assert "time" not in verdict.sentence([medians([steady])])
    assert timeline.text([replace(result, seconds=4.9)]) == ""
    assert "max pause ms" in Table([PLAN], 80).head()


# --- the meeting -------------------------------------------------------------------------


def target(name: str, machines: int = 3, **terms: str) -> Target:
    return Target(["a:1"], [], "bench/", machines, name, 30, terms | {"--machines": str(machines)})


@pytest.mark.processes
async def test_machines_exchange_large_posts_and_leave_no_key() -> None:
    async def attend(name: str) -> list[object]:
        async with paxoskv.open_kv([members[0].address], timeout=30) as kv:
            meeting = Meeting(kv, target(name))
            async with meeting.attended():
                await meeting.greet(None)
                assert sorted(meeting.names) == ["a#1", "a#2", "b"]
                return [await meeting.exchange([meeting.seat, each], "post") for each in posts]

    posts = [[number**2 % 99_991 for number in range(PART_BYTES)], 1, 2, 3]
    async with acceptor_processes(1, "--keep", "1") as members:
        found = await map_concurrently(attend, "aab")
        assert await keys_of(members) == []
    assert found == [[[[seat, each] for seat in range(3)] for each in posts]] * 3


async def test_a_machine_with_other_options_is_refused_and_the_others_wait() -> None:
    async def attend(name: str, seconds: str, delay: float) -> str:
        await trio.sleep(delay)
        meeting = Meeting(kv, target(name, 2, **{"--seconds": seconds}))
        try:
            async with meeting.attended():
                return "".join(await meeting.greet(name))
        except DuelError as error:
            return str(error)

    arrivals = [("a", "5", 0), ("b", "6", 12), ("c", "5", 24), ("d", "5", 40)]
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        first, other, second, alone = await map_concurrently(lambda each: attend(*each), arrivals)
        assert [name async for name in kv.children("")] == []
    assert first == second == "ac"
    assert "--seconds is 5 there, and 6 here" in other
    assert alone == "machine 2 did not arrive within 30 s (--wait)"


async def test_a_machine_that_was_cut_off_does_not_blame_the_cluster_for_deleted_keys() -> None:
    async def miss_a_win() -> None:
        async with meeting.attended():
            await kv.delete_prefix(meeting.folder)  # as a machine does that has given up
            raise DuelError("a win is missing")

    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        meeting = Meeting(kv, target("a", 2))
        with pytest.raises(DuelError, match="another machine has ended the run"):
            await miss_a_win()


# --- real processes ----------------------------------------------------------------------


@pytest.mark.processes
async def test_two_machines_with_a_limited_certificate_outlast_a_member(
    hosts: Machines, tmp_path: Path
) -> None:
    def tls(name: str) -> list[str]:
        files = {"ca": "ca.pem", "cert": f"{name}.pem", "key": f"{name}.key"}
        return [f"--{option}={tmp_path / 'tls' / file}" for option, file in files.items()]

    await run_command("cert", str(tmp_path / "tls"), "127.0.0.1")
    await run_command("cert", str(tmp_path / "tls"), "bench", "--write", "bench/")
    context = ssl.create_default_context(cafile=tmp_path / "tls/ca.pem")
    context.load_cert_chain(tmp_path / "tls/127.0.0.1.pem", tmp_path / "tls/127.0.0.1.key")
    serving = *tls("127.0.0.1"), f"--client-ca={tmp_path}/tls/client-ca.pem"
    async with acceptor_processes(3, *serving) as members:
        options = f"{cluster_of(members)} --proposers 3 --strategy set --pause 20 --seconds 5"
        denied = await hosts.start(f"{options} --prefix app/", *tls("bench"))
        table = await hosts.start(f"{options} --machines 2 --name a --plot a.svg", *tls("bench"))
        lines = await hosts.start(f"{options} --machines 2 --name b --json", *tls("bench"))
        await table.says("coordinator is")
        await next(each for each in members if f"is {each.address}" in table.said).kill()
        assert "may write 'bench/'" in await denied.ends(1)
        await table.ends()
        last = await lines.ends()
        assert await keys_of(members, context) == []
    result = json.loads(lines.out)
    assert [site["site"] for site in result["sites"]] == ["a", "b"]
    for site in result["sites"]:
        assert site["wins"] > 0
        assert re.search(rf"\| +{site['site']} \|.*\| +{site['wins']:,} \|", table.out)
    assert len(result["timeline"]) == 5
    assert result["timeline"][-1] > 0
    assert sum(result["timeline"]) <= result["verified"]
    assert table.out.splitlines()[-1] == last
    assert last.startswith(f"Checked {result['verified']:,} wins")
    assert [each.name for each in tmp_path.glob("*.svg")] == ["a.svg"]
    assert "longest pause" in (tmp_path / "a.svg").read_text()


@pytest.mark.processes
async def test_all_strategies_run_under_a_purged_prefix_and_spare_other_keys(
    hosts: Machines,
) -> None:
    strategies = "naive,backoff,fast,queued,queued-set,set,set-exclusive,get-set,get-set-exclusive"
    async with acceptor_processes(1) as members, paxoskv.open_kv([members[0].address]) as kv:
        await kv.put("bench/duel-mine/x", 1)
        refused = await hosts.start(f"{cluster_of(members)} {SHORT}")
        assert "--prefix 'bench/' is in use, by 'bench/duel-mine/'" in await refused.ends(1)
        assert await kv.delete("bench/duel-mine/x")
        assert await kv.purge("bench/", enable=True)
        await kv.put("benchmark", 1)
        options = f"--proposers 2 --conflicts 50 --seconds 0.2 --json --strategy {strategies}"
        run = await hosts.start(f"{cluster_of(members)} {options}")
        await run.ends()
        assert await keys_of(members) == ["benchmark"]
    results = [*map(json.loads, run.out.splitlines())]
    assert [each["strategy"] for each in results] == strategies.split(",")
    assert all(each["verified"] for each in results)


@pytest.mark.processes
async def test_a_member_that_returns_with_an_old_disk_is_caught(
    hosts: Machines, tmp_path: Path
) -> None:
    """The member that has been down cannot notice it, and later versions cover the lost ones."""
    async with acceptor_processes(3) as members:
        await map_concurrently(Acceptor.kill, members[::2])
        shutil.copytree(members[0].directory, tmp_path / "old")
        members[0] = await members[0].start_again()
        async with paxoskv.open_kv([members[0].address], timeout=30) as kv:
            options = "--proposers 1 --strategy set --pause 10 --seconds 6"
            run = await hosts.start(f"{cluster_of(members)} {options}")
            await run.says("begins")
            [folder] = [name async for name in kv.children("bench/")]
            await anext(kv.watch(f"{folder}0-canary/1"))
        await map_concurrently(Acceptor.kill, members[:2])
        shutil.rmtree(members[0].directory)
        shutil.copytree(tmp_path / "old", members[0].directory)
        members[0], members[2] = await map_concurrently(Acceptor.start_again, members[::2])
        assert "is missing" in await run.ends(1)
        assert run.out == ""
        assert await keys_of(members[::2]) == []


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_on_one_machine_ends_all_and_leaves_no_key(
    number: signal.Signals, hosts: Machines
) -> None:
    async with acceptor_processes(1) as members:
        options = f"{cluster_of(members)} {LONG} --pause 10 --machines 2"
        stopped, other = [await hosts.start(f"{options} --name {name}") for name in "ab"]
        await stopped.says("begins")
        stopped.process.send_signal(number)
        await stopped.ends(128 + number)
        assert await other.ends(1) == "Error: a has ended the run: it was interrupted"
        assert await keys_of(members) == []
    assert not processes_with(stopped.mark) + processes_with(other.mark)


@pytest.mark.processes
async def test_a_killed_run_leaves_no_proposer_and_the_next_says_how_to_remove_its_keys(
    hosts: Machines,
) -> None:
    async with acceptor_processes(1) as members:
        killed = await hosts.start(f"{cluster_of(members)} {LONG}")
        await killed.says("begins")
        killed.process.kill()
        await eventually(lambda: not processes_with(killed.mark), 0.05)
        following = await hosts.start(f"{cluster_of(members)} {SHORT}")
        await following.ends()
        assert await keys_of(members)
        [command] = re.findall("paxoskv (delete --prefix .*)", following.said)
        await trio.run_process([*PAXOSKV, *shlex.split(command)])
        assert await keys_of(members) == []


@pytest.mark.processes
async def test_a_machine_that_dies_is_named(hosts: Machines) -> None:
    async with acceptor_processes(1) as members:
        options = f"{cluster_of(members)} --proposers 1 --strategy set --pause 10 --seconds 5"
        killed = await hosts.start(f"{options} --machines 2 --name a")
        await killed.says("has arrived")
        other = await hosts.start(f"{options} --machines 2 --name b --wait 5")
        await other.says("begins")
        killed.process.kill()
        assert await other.ends(1) == "Error: a did not report within 5 s (--wait)"
        assert await keys_of(members) == []


@pytest.mark.slow
async def test_an_outage_shows_in_the_last_line_and_a_lasting_one_ends_the_run(
    hosts: Machines,
) -> None:
    async with acceptor_processes(1) as members:
        options = f"{cluster_of(members)} --proposers 2 --strategy queued --seconds 8"
        run = await hosts.start(options)
        await run.says("begins")
        await trio.sleep(0.5)
        members[0].signal(signal.SIGSTOP)
        await trio.sleep(6)
        members[0].signal(signal.SIGCONT)
        await run.ends()
        assert "timeouts: 2 calls" in run.out.splitlines()[-1]
        assert re.search(r"longest pause [6-8],\d\d\d ms", run.out)
        run = await hosts.start(f"{options} --wait 1")
        await run.says("begins")
        await trio.sleep(0.5)
        await members[0].kill()
        assert members[0].address in await run.ends(1)
        assert "keys may be left; to remove them: paxoskv delete --prefix bench/duel-" in run.said


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["set", "etcd"])
async def test_no_proposer_outlives_a_local_duel(strategy: str, hosts: Machines) -> None:
    if strategy == "etcd" and (missing := Etcd().missing()):
        pytest.skip(missing)
    run = await hosts.start(f"--acceptors 1 --proposers 2 --seconds 300 --strategy {strategy}")
    await run.says(" of 300 s\n")
    pids = map(int, processes_with(run.mark))
    proposers = {str(each) for each in pids if os.getpgid(each) != run.process.pid}
    assert len(proposers) == 2
    run.process.kill()
    await eventually(lambda: not proposers & {*processes_with(run.mark)}, 0.05)
