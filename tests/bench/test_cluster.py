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
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import paxoskv
from bench.duel import absences, export, timeline, verdict
from bench.duel.measure import acceptors
from bench.duel.meeting import PART_BYTES, Meeting, Target
from bench.duel.plot import plot
from bench.duel.proposer import STRATEGIES, Job, Proposer, Tally
from bench.duel.results import Absence, DuelError, LostWriteError, Plan, Result, medians, summarize
from bench.duel.table import Table
from bench.harness.cluster import PAXOSKV, Acceptor, acceptor_processes, free_addresses, run_command
from bench.harness.relay import Link
from bench.systems.etcd import Etcd
from paxoskv._base.tasks import background_nursery, map_concurrently
from paxoskv.status import AcceptorStatus, ClusterReport, ClusterStatus, report_status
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


@pytest.mark.parametrize("cleaned", ["", "compacted", "purged"])
async def test_a_deleted_canary_is_no_loss_and_hides_none(cleaned: str) -> None:
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        async with verdict.canaries(kv, "a/", 7, seconds=1) as keys:
            await trio.sleep(1.1)
        assert not await verdict.verify_canaries(kv, keys, 7)
        await kv.delete_prefix("a/")
        if cleaned:
            await (kv.compact() if cleaned == "compacted" else kv.purge("a/", enable=True))
        assert await verdict.verify_canaries(kv, keys, 7)
        with pytest.raises(DuelError, match="write is missing: that of 'b'"):
            await verdict.verify_canaries(kv, keys | {"b": 0}, 7)


async def test_the_tombstone_of_a_lost_canary_is_no_deletion() -> None:
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        await kv.put("a/old", 1)
        await kv.delete("a/old")
        await kv.purge("a/", enable=True)
        unused = await kv.latest("a/unused")
        assert unused.deleted
        earlier = await kv.put("earlier", 6)  # the canary of the duel before
        await kv.delete("earlier")
        for key, ver in ("a/unused", unused.ver + 1), ("earlier", 1), ("earlier", earlier.ver):
            with pytest.raises(DuelError, match="write is missing"):
                await verdict.verify_canaries(kv, {key: ver}, 7)


@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_a_proposer_notes_a_deletion_and_goes_on(strategy: str) -> None:
    call = STRATEGIES[strategy].call
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        await kv.create("key", None)
        proposer = Proposer(kv, "key", 0)
        assert await call(proposer)
        assert not proposer.saw_deletion
        await kv.delete("key")
        assert await call(proposer) or await call(proposer)
    assert (proposer.saw_deletion, proposer.winners[-1]) == (True, (3, 0))


async def test_a_key_that_has_lost_its_wins_was_not_deleted() -> None:
    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        proposer = Proposer(kv, "key", 0)
        first = await kv.create("key", None)
        proposer.winners.append((5, 0))
        proposer.begin_after(paxoskv.Entry("key", 5, "0 5"))
        assert await proposer.update()
    assert (proposer.saw_deletion, proposer.winners[-1]) == (False, (first.ver + 1, 0))


def test_the_last_line_repeats_all_warnings() -> None:
    members = [
        AcceptorStatus("a:1", "", is_ready=True),
        AcceptorStatus("silent:1", "", is_ready=None),
        AcceptorStatus("b:1", "", is_ready=False, why_unready="it is alone"),
        AcceptorStatus("c:1", "", "refused"),
        AcceptorStatus("d:1", "", is_ready=True, unreachable=("a:1",)),
        AcceptorStatus("e:1", "", is_ready=True, disk_problem="it is full"),
    ]
    warned = verdict.warnings(ClusterReport(ClusterStatus(members, 4), [], [("f:1", "foreign")]))
    assert verdict.sentence([], warned).split(" Warning: ")[1:] == [
        "f:1 leads to no member: foreign.",
        "b:1 is not ready: it is alone.",
        "a member is down; c:1: refused.",
        "d:1 cannot reach a:1.",
        "e:1 may soon refuse requests: it is full.",
    ]


def test_absences_are_merged_printed_and_drawn() -> None:
    seen = [("b:1", 4.0, None), ("a:1", 0.0, 2.0), ("a:1", 0.2, 2.5), ("b:1", 4.1, 5.0)]
    away = absences.merged(Absence(*each) for each in [*seen, ("a:1", 3.0, 3.5)])
    steady = result_of(tally(*((ver, ver + 0.5) for ver in range(6))), tally())
    result = medians([steady, replace(result_of(tally((1, 0.5)), tally()), absences=away), steady])
    lines = [
        "a:1 was away at the start, and came back at 2.5 s",
        "a:1 went away at 3.0 s, and came back at 3.5 s",
        "b:1 went away at 4.0 s, and stayed away",
    ]
    assert timeline.text([result]).splitlines()[-3:] == [f"{each}." for each in lines]
    assert {*lines} < {*texts(plot([result]))}
    last = {"member": "b:1", "went_away_at": 4.0, "came_back_at": None}
    assert json.loads(export.json_line(result))["absences"][-1] == last
    assert "absences" not in export.json_line(steady) + export.csv_text([result])


def test_the_plot_of_one_duel_has_only_its_timeline() -> None:
    result = result_of(tally((1, 0.5)), tally())
    legend = "set: the default client, set from .latest"
    assert legend not in texts(plot([result]))
    assert legend in texts(plot([result, replace(result, strategy="queued")]))
    assert legend in texts(plot([replace(result, seconds=4.9)]))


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


@pytest.mark.parametrize(
    ("kind", "said"),
    [(DuelError, "another machine has ended the run"), (LostWriteError, "missing")],
)
async def test_deleted_keys_explain_all_but_a_lost_write(kind: type[DuelError], said: str) -> None:
    async def miss_a_key() -> None:
        async with meeting.attended():
            await kv.delete_prefix(meeting.folder)  # as a machine does that has given up
            raise kind("a key is missing")

    async with paxoskv.open_local_cluster(1) as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        meeting = Meeting(kv, target("a", 2))
        with pytest.raises(DuelError, match=said):
            await miss_a_key()


async def test_a_cluster_that_has_lost_the_meeting_has_not_deleted_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def miss_a_win() -> None:
        async with meeting.attended():
            monkeypatch.setattr(kv, "with_timeout", old.with_timeout)  # it leaves through this
            raise DuelError("a win is missing")

    async with AsyncExitStack() as stack:
        clusters = [await stack.enter_async_context(paxoskv.open_local_cluster(1)) for _ in "ab"]
        kv, old = [await stack.enter_async_context(paxoskv.open_kv(c.addresses)) for c in clusters]
        for each in kv, old:  # the second is the first as it was before the meeting
            await each.put("bench/a", 1)
            await each.delete("bench/a")
            await each.purge("bench/", enable=True)
        meeting = Meeting(kv, target("a", 2))
        with pytest.raises(DuelError, match="a win is missing"):
            await miss_a_win()


# --- real processes ----------------------------------------------------------------------


@pytest.mark.processes
async def test_a_killed_member_and_a_silent_one_are_seen_to_go_and_to_return() -> None:
    seen: list[Absence] = []
    async with (
        acceptor_processes(3) as members,
        paxoskv.open_kv([members[0].address], timeout=30) as kv,
        background_nursery() as nursery,
    ):
        await kv.put("a", 1)
        nursery.start_soon(absences.watch, kv, "a", seen)
        await trio.sleep(0.5)
        members[1].signal(signal.SIGSTOP)
        await members[2].kill()
        await eventually(lambda: len(seen) == 2, 0.05)
        assert not any(each.came_back_at for each in seen)
        members[1].signal(signal.SIGCONT)
        members[2] = await members[2].start_again()
        await eventually(lambda: all(each.came_back_at for each in seen), 0.05)
    assert sorted(each.member for each in seen) == sorted(each.address for each in members[1:])
    assert all(0.3 < each.went_away_at < each.came_back_at for each in seen)


@pytest.mark.processes
async def test_a_far_address_of_another_cluster_is_named(hosts: Machines) -> None:
    async with acceptor_processes(2) as members, acceptors(1, lambda _: Link(0.1)) as ([far], _):
        options = f"{cluster_of(members)},{far}"
        warning = f"{far} leads to no member: it belongs to cluster "
        status = await trio.run_process([*PAXOSKV, "status", options], capture_stderr=True)
        assert warning in status.stderr.decode()
        run = await hosts.start(f"{options} {SHORT}")
        await run.ends()
    assert f"warning: {warning}" in run.said
    assert f"Warning: {warning}" in run.out.splitlines()[-1]


@pytest.mark.processes
async def test_a_second_address_of_a_member_is_used_and_a_dead_one_is_not() -> None:
    dead = str(free_addresses(1)[0])
    async with acceptors(2, lambda _: Link(0.02)) as (relayed, members):
        direct = [each.address for each in members]
        for given in direct, direct[:1], [*relayed, *direct]:
            assert not (await report_status(given, 30)).unused
        [(address, why)] = (await report_status([*direct, dead], 30)).unused
    assert address == dead
    assert "refused" in why


@pytest.mark.processes
async def test_an_outage_after_the_announcement_counts(hosts: Machines) -> None:
    async with acceptors(1, lambda _: Link(0.15)) as ([address], [member]):
        run = await hosts.start(
            f"--cluster {address} --proposers 2 --strategy set --seconds 5 --json"
        )
        await run.says("begins")
        member.signal(signal.SIGSTOP)
        await trio.sleep(2.5)
        member.signal(signal.SIGCONT)
        await run.ends()
    result = json.loads(run.out)
    assert result["longest_pause_ms"] > 2000
    assert [each["member"] for each in result["absences"]] == [address]
    assert f"{address} came back at" in run.said


@pytest.mark.processes
async def test_the_cluster_is_not_blamed_for_deleted_keys(hosts: Machines) -> None:
    async with acceptor_processes(1) as members, paxoskv.open_kv([members[0].address]) as kv:
        options = "--proposers 2 --strategy queued --pause 50 --seconds 5"
        run = await hosts.start(f"{cluster_of(members)} {options}")
        await run.says("begins")
        await trio.sleep(0.5)
        assert await kv.delete_prefix("bench/")
        assert "were deleted during the duel, so it has no verdict" in await run.ends(1)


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
    [absence] = result["absences"]
    assert f"is {absence['member']}" in table.said
    assert str(Absence(**absence)) in table.out
    assert "longest pause" in (tmp_path / "a.svg").read_text()


@pytest.mark.processes
async def test_all_strategies_run_under_a_purged_prefix_and_spare_other_keys(
    hosts: Machines,
) -> None:
    strategies = "naive,backoff,fast,queued,queued-set,set,get-set"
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
    hosts: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member that has been down cannot notice it, and later versions cover the lost ones.

    The old copy would refuse the duel's clients, unless it ignores their points.
    """
    (tmp_path / "sitecustomize.py").write_text(
        "from paxoskv.member.storage.history import History\nHistory.has_told = lambda *_: True\n"
    )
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
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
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
async def test_nothing_outlives_a_local_duel(
    strategy: str, hosts: Machines, tmp_path: Path
) -> None:
    if strategy == "etcd" and (missing := Etcd().missing()):
        pytest.skip(missing)
    run = await hosts.start(f"--acceptors 1 --proposers 2 --seconds 300 --strategy {strategy}")
    await run.says(" of 300 s\n")
    assert len(processes_with(run.mark)) == 5  # with the duel itself, and its janitor
    assert any(each.is_dir() for each in tmp_path.iterdir())
    run.process.kill()
    await eventually(lambda: not processes_with(run.mark), 0.05)
    assert not any(each.is_dir() for each in tmp_path.iterdir())
