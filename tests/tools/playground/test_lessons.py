"""Each lesson shows what it says, and each broken rule is what lets two values be chosen."""

from __future__ import annotations

import re
from itertools import pairwise, permutations
from random import Random

import pytest

from paxoskv.tools.playground.lessons import EXPLOITS, LESSONS
from paxoskv.tools.playground.network import Network
from paxoskv.tools.playground.rules import Broken
from paxoskv.tools.playground.view import view

# After each part: what is chosen (-: nothing), and who knows it.
RESULTS = {
    "why": [*"-" * 12, "coffee Y", "coffee Y", "coffee X Y"],
    "write": ["-", "-", "tea", "tea X"],
    "two-writers": ["-", "-", "-", "coffee Y", "coffee Y", "coffee X Y"],
    "reader": ["-", "-", "-", "tea Y"],
    "livelock": [*"-" * 7, "coffee Y", "coffee X Y"],
    "fast": ["-", "-", "-", "-", "tea X", "tea X Y"],
}


@pytest.mark.parametrize("name", LESSONS)
def test_a_lesson_shows_what_it_says(name: str) -> None:
    lesson, results = LESSONS[name], []
    for end in [*lesson.texts][1:]:
        shown = view(f"lesson={name}&moves={'.'.join(lesson.moves[:end])}")
        verdict = " ".join(shown["verdict"])
        results.append(" ".join(re.findall(r"(?<=“)\w+|\b[XY]\b", verdict)) or "-")
        ballots = {message["ballot"] for message in shown["messages"]}
        assert {*re.findall(r"\d[XY]", shown["guide"]["text"])} <= ballots
    assert results == RESULTS[name]
    assert not [message for message in shown["messages"] if message["name"]]


@pytest.mark.parametrize("broken", [each for each in Broken if each])
def test_a_schedule_chooses_two_values_only_if_its_rule_is_broken(broken: Broken) -> None:
    moves = EXPLOITS[broken].moves
    shown = view(f"broken={broken}&moves={'.'.join(moves)}")
    assert {each["value"] for each in shown["chosen"]} == {"“tea”", "“coffee”"}

    # With the rule intact, some messages are never sent, so their moves are left out.
    intact = Network({"X": "tea", "Y": "coffee"})
    possible = [move for move in moves if intact.play(move)]
    assert len(intact.chosen) <= 1
    assert shown["guide"]["intact"] == possible
    while intact.in_flight():
        intact.play(next(iter(intact.in_flight())))
    assert len(intact.chosen) <= 1


@pytest.mark.parametrize(
    ("broken", "now", "before"),
    [
        ("memory", "B crashes, but", "B crashes, and forgets"),
        ("promise", "B refuses ballot 1X", "although it has promised 1Y"),
        ("votes", "must propose “tea”", "ignores the reported vote"),
        ("overlap", "has 1 of 2 promises", "has a quorum of promises"),
        ("fast-quorum", "B votes for “tea” at ballot 0.", "now “tea” is chosen"),
    ],
)
def test_the_move_that_differs_is_marked(broken: str, now: str, before: str) -> None:
    moves = view(f"broken={broken}&moves={'.'.join(EXPLOITS[broken].moves)}")["guide"]["intact"]
    shown = view(f"lesson=intact&repaired={broken}&moves={'.'.join(moves)}")
    assert now in shown["steps"][shown["guide"]["differs"]]["sentence"]
    assert before in shown["guide"]["text"]
    assert view(f"lesson=intact&repaired={broken}&moves={moves[0]}")["guide"]["differs"] is None


def test_a_different_sentence_alone_is_not_marked() -> None:
    shown = view("lesson=intact&repaired=fast-quorum&moves=fast-X.XA.AX.XB")
    assert shown["guide"]["differs"] == 3  # not A's reply: "1 of 3 votes" instead of "1 of 2"


def test_the_first_lesson_introduces_one_term_at_a_time() -> None:
    texts = [*next(iter(LESSONS.values())).texts.values()]
    terms = "proposer", r"Accept\b", "chosen", "ballot", "Prepare", "Promise", "adopt"
    firsts = [next(i for i, text in enumerate(texts) if re.search(term, text)) for term in terms]
    assert firsts == sorted({*firsts})


def test_the_log_agrees_with_the_lesson_and_has_room_for_each_part() -> None:
    named = {f"lesson={k}": each for k, each in LESSONS.items()}
    for name, lesson in (named | {f"broken={k}": each for k, each in EXPLOITS.items()}).items():
        steps = view(f"{name}&moves={'.'.join(lesson.moves)}")["steps"]
        for start, end in pairwise(lesson.texts):
            text, log = lesson.texts[end], " ".join(step["sentence"] for step in steps[start:end])
            assert end - start <= 7, text
            if re.search("retries|backoff ends", text):
                assert "retries" in log, text
                assert not re.search("backs off|times out", log), text
            if "backs off" in text:
                assert "backs off" in log, text


def test_each_lesson_offers_the_next_and_no_value_looks_like_a_ballot() -> None:
    shown = view("")
    for name, lesson in LESSONS.items():
        assert shown["guide"]["onward"]["fragment"] == f"lesson={name}"
        assert view(f"lesson={name}")["guide"]["onward"] is None
        shown = view(f"lesson={name}&moves={'.'.join(lesson.moves)}")
        assert all(value.isalpha() for value in shown["values"].values())
    assert shown["guide"]["onward"]["fragment"] == "broken=memory"


def test_a_harmless_order_stays_in_the_lesson() -> None:
    for order in permutations(["XA", "XB", "XC"]):
        guide = view(f"lesson=write&moves=write-X.{'.'.join(order)}")["guide"]
        assert (guide["followed"], guide["part"]) == (4, 1)
        assert guide["text"].startswith("Phase 1")

    # C's Prepare is overtaken by a whole phase, so the first two parts end together.
    guide = view("lesson=write&moves=write-X.XA.AX.XB.BX")["guide"]
    assert (guide["followed"], guide["part"], guide["ends"]) == (5, 0, [0, 7, 9, 13])


def test_an_order_that_changes_an_answer_leaves_the_lesson() -> None:
    start = "lesson=two-writers&moves=write-X.XA.XB.drop-XC.AX.BX"
    assert view(f"{start}.XA")["guide"]["followed"] == 7
    guide = view(f"{start}.XA.XB")["guide"]  # B votes before it has promised 1Y
    assert "left the lesson" in guide["text"]
    assert guide["followed"] == 7

    # All later moves of this lesson stay possible, but A votes for the other value.
    assert view("lesson=fast&moves=fast-X.fast-Y.YA")["guide"]["followed"] == 2


@pytest.mark.heavy
@pytest.mark.parametrize("name", LESSONS)
def test_after_any_order_the_rest_of_the_lesson_has_its_usual_result(name: str) -> None:
    def shown(moves: list[str]) -> dict:
        return view(f"lesson={name}&moves={'.'.join(moves)}")

    random, usual, moves = Random(1), shown(LESSONS[name].moves), []
    now = shown(moves)
    while len(moves) < len(usual["moves"]):
        ahead = now["guide"]["schedule"][len(moves) :]
        other = shown([*moves, random.choice([m for m in ahead[:4] if m in now["possible"]])])
        stays = other["guide"]["followed"] > len(moves)
        now = other if stays else shown([*moves, ahead[0]])
        moves = now["moves"]
    assert moves != usual["moves"]
    for key in "acceptors", "proposers", "verdict":
        assert now[key] == usual[key]


def test_a_learner_may_leave_a_lesson() -> None:
    guide = view("lesson=write&moves=write-X.XA.drop-XB.XC")["guide"]
    assert "left the lesson" in guide["text"]
    assert guide["followed"] == 2


def test_a_typed_value_is_not_a_template() -> None:
    assert "X write “{Y}{0”" in view("lesson=write&X={Y}{0")["guide"]["text"]
