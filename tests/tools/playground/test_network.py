"""The moves: whatever a learner does, one value is chosen at most, unless a rule is broken."""

from __future__ import annotations

import json
from collections import defaultdict
from random import Random

import pytest

from paxoskv.paxos.acceptor import BLANK
from paxoskv.paxos.messages import FAST, Proposal, Voted
from paxoskv.paxos.operation import Done
from paxoskv.tools.playground.network import Network
from paxoskv.tools.playground.rules import Broken
from paxoskv.tools.playground.view import view
from tests.tiers import sizes

VALUES = {"X": "tea", "Y": "coffee"}

# Mostly deliveries, or no phase would ever end.
WEIGHTS = {"": 12, "drop": 3, "duplicate": 1, "timeout": 2, "crash": 1, "restart": 8}


def played(moves: str, broken: Broken = Broken.NONE) -> Network:
    network = Network(VALUES, broken)
    for move in moves.split():
        assert network.play(move), move
    return network


def random_run(seed: int, broken: Broken) -> tuple[Network, list[str]]:
    random, network, moves = Random(seed), Network(VALUES, broken), []
    for _ in range(80):
        possible = network.possible()
        weights = [WEIGHTS.get(move.rpartition("-")[0], 4) for move in possible]
        moves += random.choices(possible, weights)
        assert network.play(moves[-1])
    return network, moves


def chosen_by_count(network: Network) -> set[Proposal]:
    """Return what is chosen, by the definition and from the messages alone."""
    voters = defaultdict(set)
    for message in network.messages:
        if isinstance(message.reply, Voted):
            voters[message.request.ballot, message.request.proposal].add(message.sender)
    return {each for (at, each), who in voters.items() if len(who) >= (3 if at == FAST else 2)}


@pytest.mark.parametrize("seeds", sizes(100, 1000))
def test_no_random_schedule_chooses_two_values(seeds: int) -> None:
    winners = set()
    for seed in range(seeds):
        network, moves = random_run(seed, Broken.NONE)
        link = f"moves={'.'.join(moves)}"
        assert len(network.chosen) <= 1, link
        assert {*network.chosen} == chosen_by_count(network), link
        assert "stop" not in [step.kind for step in network.steps], link
        for client in network.clients.values():
            if isinstance(client.outcome, Done) and client.outcome.result:
                assert client.outcome.result in network.chosen, link
        winners |= {each.value for each in network.chosen}
    assert winners == {b"tea", b"coffee"}


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("broken", [each for each in Broken if each])
def test_random_schedules_do_find_each_broken_rule(broken: Broken) -> None:
    assert any(len(random_run(seed, broken)[0].chosen) == 2 for seed in range(10_000))


@pytest.mark.parametrize("seeds", sizes(8, 60))
@pytest.mark.parametrize("broken", Broken)
def test_every_move_has_one_sentence_even_if_a_rule_is_broken(broken: Broken, seeds: int) -> None:
    for seed in range(seeds):
        _, moves = random_run(seed, broken)
        shown = json.loads(json.dumps(view(f"broken={broken}&moves={'.'.join(moves)}")))
        assert [step["sentence"].count(".") for step in shown["steps"]] == [1] * len(moves)


@pytest.mark.parametrize(
    ("moves", "sentence"),
    [
        ("write-X write-Y YA XA", "A refuses ballot 1X, because it has promised the higher 1Y."),
        ("fast-X fast-Y XA YA", "A refuses, because it has voted for “tea” at 0 already."),
        ("write-X timeout-X XA2", "A promises to refuse all ballots below 2X, and reports that"),
        ("write-X XA timeout-X AX", "X has moved on, and ignores A's Promise 1X."),
        ("write-X XA duplicate-AX AX AX", "X has a reply from A already, and counts it only once."),
        ("write-X crash-A XA", "A is down, so X's Prepare 1X is lost."),
        ("fast-X XA crash-A restart-A", "A restarts with no promise, and with its vote for"),
        ("write-X write-Y YA YB YC XA XB XC AX", "and keeps waiting."),
        ("write-X write-Y YA YB YC XA XB XC AX BX CX", "all have replied, and with only 0 of 2"),
        ("write-X write-Y YA YB XA XB AX BX timeout-X", "X retries, and"),
        ("fast-X XA XB AX BX timeout-X", "X times out, and"),
        ("write-X crash-X restart-X write-X", "asks all acceptors to promise ballot 2X."),
        ("fast-X XA XB XC AX BX CX", "sees that a fast quorum has voted for “tea”"),
        ("read-Y YA YB AY BY", "and none reports a vote, so it reads nothing."),
        ("fast-X XA write-Y YA YB AY BY", "cannot choose any value, so it is free to propose “cof"),
        ("fast-X XA XB write-Y YA YB AY BY", "is for “tea” at 0, so it must propose “tea”."),
    ],
)
def test_the_sentence_says_what_has_happened(moves: str, sentence: str) -> None:
    assert sentence in played(moves).steps[-1].sentence


def test_a_dropped_message_is_gone_and_a_duplicate_arrives_twice() -> None:
    network = played("write-X drop-XA duplicate-XB XB XB")
    assert [*network.in_flight()] == ["XC", "BX", "BX2"]
    assert not network.play("XA")
    assert network.registers["A"] == BLANK


def test_a_value_is_chosen_by_the_vote_and_not_by_its_arrival() -> None:
    moves = "write-X.XA.XB.AX.BX.XA"
    assert view(f"moves={moves}")["verdict"][0] == "Nothing is chosen yet"
    assert view(f"moves={moves}.XB.AX")["verdict"] == ("“tea” is chosen", "but nobody knows it yet")
    shown = view(f"moves={moves}.XB.AX.BX")
    assert shown["verdict"] == ("“tea” is chosen", "X knows it")
    assert [each["step"] for each in shown["chosen"]] == [6]
    for later in "crash-X", "read-X":
        assert view(f"moves={moves}.XB.AX.BX.{later}")["verdict"][1] == "X learned it earlier"


@pytest.mark.parametrize("start", ["", "fast-X.fast-Y.XA.YB.crash-A.crash-B"])
def test_automatic_play_ends_when_both_know_the_value(start: str) -> None:
    for seed in range(3):
        random, moves = Random(seed), [*filter(None, start.split("."))]
        while (shown := view(f"moves={'.'.join(moves)}"))["automatic"]:
            moves.append(random.choice(shown["automatic"]))
        assert shown["verdict"][1] == "X and Y know it"
