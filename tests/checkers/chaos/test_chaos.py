"""Short runs with many features; ``python -m tests.checkers.chaos`` is there for longer ones."""

from __future__ import annotations

import math
import re
import sys
from pathlib import Path

import pytest

from tests.conftest import needs_openssl

from . import (
    broken_audit,
    broken_bank,
    broken_client,
    broken_gateway,
    broken_member,
    gateways,
    machines,
)
from .direct_writers import ENDS
from .features import APIS, Feature, draw
from .keys import SEMAPHORE
from .run import run
from .summary import summary

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has direct calls")


@needs_openssl
@pytest.mark.processes
@pytest.mark.cpu(math.inf)  # the clients work until the cluster has healed, however long that is
@pytest.mark.timeout(300)  # a busy machine slows the run down severalfold
async def test_a_short_run(tmp_path: Path) -> None:
    """It leaves out the features that start many more processes, and lets faults overlap."""
    costly = {Feature.RECONFIGURATION, Feature.STRAYS, Feature.BACKUPS, Feature.GATEWAYS}
    features = frozenset(Feature) - costly - {Feature.VOLUMES, Feature.LULLS}
    result = await run(
        tmp_path, acceptors=3, clients=3, seconds=4, seed=1, features=features, say=print
    )
    report = "\n".join([*result.problems, *summary(result)])
    assert not result.problems, report
    assert result.faults, report
    assert result.history, report
    assert result.steps["added"], report
    assert result.steps["awaited"], report
    assert result.steps["audit saw"], report
    assert result.steps["settles told of a winner"], report
    assert result.steps["jobs succeeded"], report
    assert result.steps["jobs skipped"], report
    for step in "transfer", "fenced", "get_many", "get_prefix":
        assert result.steps[f"bank {step}"], report
    if sys.platform == "linux":
        for end in ENDS:
            assert result.steps[f"direct {end}"], report


@needs_openssl
@pytest.mark.slow
@needs_linux
async def test_direct_reads_are_linearizable(tmp_path: Path) -> None:
    features = frozenset({Feature.SYNC, Feature.TLS, Feature.RECONFIGURATION, Feature.DROPS})
    result = await run(
        tmp_path, acceptors=3, clients=2, seconds=25, seed=5, features=features, say=print
    )
    print(*summary(result), sep="\n")
    assert not result.problems
    assert result.steps["direct reads"]


@needs_openssl
@pytest.mark.slow
@needs_linux
async def test_direct_writes_are_linearizable(tmp_path: Path) -> None:
    """With closed clients, a writer forks. On a full disk, the syncs of a member fail."""
    features = frozenset({Feature.SYNC, Feature.LULLS, Feature.TLS, Feature.RIGHTS})
    features |= {Feature.RECONFIGURATION, Feature.CLOSED_CLIENTS}
    sizes = {"acceptors": 3, "clients": 2, "seconds": 8}
    result = await run(tmp_path, **sizes, seed=5, features=features, say=print, exhaustive=True)
    print(*summary(result), sep="\n")
    assert not result.problems
    assert {"full disk", "replace", "lost disk"} <= result.faults.keys()
    for end in ENDS:
        assert result.steps[f"direct {end}"]


@pytest.mark.slow
async def test_clients_in_regions_send_early_accepts(tmp_path: Path) -> None:
    features = frozenset({Feature.TRIO, Feature.GEOGRAPHY, Feature.TTLS, Feature.LOCKS})
    result = await run(
        tmp_path, acceptors=3, clients=3, seconds=15, seed=6, features=features, say=print
    )
    print(*summary(result), sep="\n")
    assert not result.problems
    assert result.steps["early Accepts"]


@pytest.mark.slow
async def test_while_a_member_stays_down_the_others_vote_as_a_pair(tmp_path: Path) -> None:
    features = frozenset({Feature.TRIO, Feature.STANDBYS, Feature.TENANTS, Feature.LOCKS})
    sizes = {"acceptors": 3, "down": 1, "clients": 3, "seconds": 15}
    result = await run(tmp_path, **sizes, seed=7, features=features, say=print)
    print(*summary(result), sep="\n")
    assert not result.problems
    assert result.steps["pair votes"]


@needs_openssl
@pytest.mark.slow
async def test_all_features_together_survive_every_fault(tmp_path: Path) -> None:
    said: list[str] = []
    result = await run(
        tmp_path,
        acceptors=3,
        clients=3,
        seconds=4,
        seed=1,
        features=frozenset(Feature) - {Feature.LULLS},  # its faults are to overlap
        say=said.append,
        exhaustive=True,
    )
    report = "\n".join([*result.problems, *summary(result)])
    assert not result.problems, report
    assert said[-1] == "all is healed"
    faults = {"kill", "drop", "close client", "replace", "lost disk", "stray", "stray majority"}
    faults |= {"old copy", "kill gateway", "stop gateway", "wipe", "wipe during replacement"}
    faults |= {"abandon change", "late mount", "deleted files"}
    faults |= {"kill during copy", "wipe during copy"}
    assert faults <= result.faults.keys(), report
    assert len(result.history) > 100, report
    assert any(operation.call == "watch" for operation in result.history), report
    assert any(operation.call == "create" for operation in result.history), report
    assert any(hold.key.startswith(SEMAPHORE) for hold in result.holds), report
    assert len({hold.who for hold in result.holds}) > 1, report
    assert result.http.keys() >= {"hold", "add", "list", "change"}, report
    assert result.steps["added"] > 1, report  # one is made after the faults
    assert result.steps["awaited"], report
    assert result.steps["settles told of a winner"], report
    assert result.steps["jobs succeeded"], report
    assert result.steps["jobs skipped"], report
    for step in "transfer", "fenced", "get_many", "get_prefix":
        assert result.steps[f"bank {step}"], report
        assert result.steps[f"bank HTTP {step}"], report


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cas is not atomic", "an index is a digest"])
async def test_a_broken_gateway_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These bugs need no lucky moment. The simulation finds all the others."""
    monkeypatch.setattr(gateways, "COMMAND", [broken_gateway.__name__, name])
    features = frozenset({Feature.TRIO, Feature.GATEWAYS})
    result = await run(
        tmp_path, acceptors=3, clients=1, seconds=15, seed=1, features=features, say=print
    )
    print(*result.problems, sep="\n")
    _, wrong = broken_gateway.BREAKS[name]
    assert any(wrong in each for each in result.problems)


@pytest.mark.slow
@pytest.mark.parametrize("name", broken_member.BUGS)
async def test_a_broken_member_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "COMMAND", [broken_member.__name__, name])
    features = frozenset({Feature.TRIO, broken_member.BUGS[name].feature})
    sizes = {"acceptors": 3, "clients": 1, "seconds": 2}
    result = await run(tmp_path, **sizes, seed=2, features=features, say=print, exhaustive=True)
    print(*result.problems, sep="\n")
    assert any(broken_member.BUGS[name].wrong in each for each in result.problems)


@pytest.mark.slow
@pytest.mark.parametrize("name", broken_client.BUGS)
async def test_a_broken_client_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "CLIENT_COMMAND", [broken_client.__name__, name])
    features = frozenset({Feature.TRIO})
    result = await run(
        tmp_path, acceptors=3, clients=2, seconds=10, seed=3, features=features, say=print
    )
    print(len(result.problems), *result.problems[:10], sep="\n")
    _, wrong = broken_client.BUGS[name]
    assert any(wrong in each for each in result.problems)


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize("name", broken_client.DIRECT_BUGS)
async def test_a_broken_direct_write_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "CLIENT_COMMAND", [broken_client.__name__, name])
    features = frozenset({Feature.SYNC, Feature.LULLS})
    result = await run(
        tmp_path, acceptors=3, clients=2, seconds=20, seed=3, features=features, say=print
    )
    print(len(result.problems), *result.problems[:10], *summary(result), sep="\n")
    _, wrong = broken_client.DIRECT_BUGS[name]
    assert any(re.search(wrong, each) for each in result.problems)


@pytest.mark.slow
@pytest.mark.parametrize("name", broken_bank.BUGS)
async def test_a_broken_transaction_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for command in "COMMAND", "CLIENT_COMMAND", "TOOL_COMMAND":
        broken = [broken_bank.__name__, name, *getattr(machines, command)]
        monkeypatch.setattr(machines, command, broken)
    features = frozenset({Feature.TRIO, Feature.BANK, Feature.BACKUPS})
    result = await run(
        tmp_path, acceptors=3, clients=2, seconds=30, seed=3, features=features, say=print
    )
    print(len(result.problems), *result.problems[:10], *summary(result), sep="\n")
    _, wrong = broken_bank.BUGS[name]
    assert any(re.search(wrong, each) for each in result.problems)


@pytest.mark.slow
@pytest.mark.parametrize("name", broken_audit.BUGS)
async def test_a_broken_watch_of_every_change_is_found(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "CLIENT_COMMAND", [broken_audit.__name__, name])
    features = frozenset({Feature.TRIO, Feature.AUDIT})
    result = await run(
        tmp_path, acceptors=3, clients=3, seconds=15, seed=3, features=features, say=print
    )
    print(len(result.problems), *result.problems[:10], *summary(result), sep="\n")
    _, wrong = broken_audit.BUGS[name]
    assert any(wrong in each for each in result.problems)


def test_seeds_draw_each_feature_on_and_off() -> None:
    drawn = [draw(seed) for seed in range(100)]
    assert drawn == [draw(seed) for seed in range(100)]
    assert all(not features.isdisjoint(APIS) for features in drawn)
    for feature in Feature:
        assert {feature in features for features in drawn} == {True, False}


def test_forcing_a_feature_leaves_the_others_as_drawn() -> None:
    for seed in range(20):
        forced = draw(seed, on=[Feature.TLS], off=[Feature.STRAYS])
        assert forced == (draw(seed) | {Feature.TLS}) - {Feature.STRAYS}
