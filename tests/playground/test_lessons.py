"""Each lesson shows what it says, and each broken rule is what lets two values be chosen."""

from __future__ import annotations

import re

import pytest

from paxoskv.playground.lessons import EXPLOITS, LESSONS
from paxoskv.playground.network import Network
from paxoskv.playground.rules import Broken
from paxoskv.playground.view import view

# After each part: what is chosen (-: nothing), and who knows it.
RESULTS = {
    "write": ["-", "-", "tea", "tea X"],
    "conflict": ["-", "-", "-", "7 Y", "7 Y", "7 X Y"],
    "reader": ["-", "-", "-", "tea Y"],
    "livelock": ["-", "-", "-", "-", "coffee Y", "coffee X Y"],
    "fast": ["-", "-", "-", "tea X", "tea X Y"],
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


def test_a_learner_may_leave_a_lesson() -> None:
    guide = view("lesson=write&moves=write-X.XA.drop-XB.XC")["guide"]
    assert "left the lesson" in guide["text"]
    assert guide["followed"] == 2


def test_a_typed_value_is_not_a_template() -> None:
    assert "X write “{Y}{0”" in view("lesson=write&X={Y}{0")["guide"]["text"]
