"""The two checkers, on good histories and on broken ones, and against each other."""

from __future__ import annotations

import math
import time
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from .corruptions import ALL, Corruption, another_base, any_change, corrupted, unexplained_write
from .history import (
    SHOWN,
    Attempt,
    Entry,
    Operation,
    Outcome,
    Recorder,
    append_to,
    operations,
    read_events,
)
from .model import CALLS, MOSTLY_WRITES, Model
from .search import follows, search
from .versions import check
from .wins import Wins, is_denial

SEEDS = 200


def model_history(rng: Random, gaps: bool) -> list[Operation]:
    return Model(rng, gaps).run(clients=3, steps=24)


# --- generated histories ---------------------------------------------------------------------


def test_both_accept_good_histories() -> None:
    for seed in range(SEEDS):
        history = model_history(Random(seed), gaps=seed % 2 == 0)
        assert check(history) == [], seed
        assert search(history), seed


@pytest.mark.heavy
@pytest.mark.parametrize("corruption", ALL.values(), ids=ALL.keys())
def test_both_reject_broken_histories(corruption: Corruption) -> None:
    broken = 0
    for seed in range(SEEDS):
        rng = Random(seed)
        history = corrupted(model_history(rng, gaps=seed % 2 == 0), corruption, rng)
        if history is not None:
            broken += 1
            assert check(history), seed
            assert not search(history), seed
    assert broken > SEEDS / 10


def is_good_but_for_what_is_missed(history: list[Operation]) -> bool:
    """Search without the three rules that, by its docstring, the linear checker can miss."""

    def may_follow(append: Operation, state, ver: int) -> bool:
        is_open = append.outcome is Outcome.UNKNOWN
        return (is_open and ver - 1 not in shown) or follows(append, state, ver)

    def found_no_value(call: Operation) -> bool:
        return call.call in {"get", "delete"} and call.ver is None and call.outcome is Outcome.NONE

    shown = {-1} | {
        entry.ver for each in history if each.outcome in SHOWN for entry in each.entries
    }
    wins = Wins(history)
    history = [each for each in history if not (is_denial(each) and wins.may_be_skipped(each.ver))]
    with patch(f"{search.__module__}.follows", may_follow):
        return search(each for each in history if not found_no_value(each))


@pytest.mark.heavy
@given(st.integers(0), st.sampled_from([any_change, unexplained_write, another_base]))
@settings(max_examples=400)
def test_both_agree_although_few_versions_are_read(seed: int, anomaly: Corruption) -> None:
    rng = Random(seed)
    model = Model(rng, rng.random() < 0.3, MOSTLY_WRITES, deaths=0.9)
    good = model.run(clients=3, steps=27, read=0.1)
    assert check(good) == []
    history = corrupted(good, anomaly, rng) or good
    if check(history):
        assert not search(history)
    else:
        assert is_good_but_for_what_is_missed(history)


@pytest.mark.heavy
def test_a_long_history_takes_as_long_as_to_sort_it() -> None:
    calls = [call for call in CALLS if call != "history"]  # these would be long themselves
    history = Model(Random(1), calls=calls).run(clients=8, steps=40_000)
    assert len(history) > 10_000
    began = time.process_time()
    assert check(history) == []
    assert time.process_time() - began < 10, "the limit is generous: 0.3 s is enough"


# --- the smallest example of each kind ---------------------------------------------------------


class Story:
    """Calls on one key, one after the other unless their times are given."""

    def __init__(self) -> None:
        self.history: list[Operation] = []

    def __call__(
        self,
        call: str,
        *shown: tuple[int, object],
        at: tuple[float, float] | None = None,
        outcome: Outcome | None = None,
        ver: int | None = None,
        val: object = None,
        base: object = None,
    ) -> None:
        number = len(self.history)
        began, ended = at or (number, number + 0.5)
        returned = [Entry("k", *each, deleted=each[1] is None) for each in shown]
        operation = Operation("c", number, call, "k", began, ver, val, ended=ended)
        operation.outcome = outcome or (Outcome.OK if returned else Outcome.NONE)
        operation.entries = returned
        if call == "update":
            operation.attempts = [Attempt(base, val)]
        self.history.append(operation)

    def is_good(self) -> bool:
        problems = check(self.history)
        assert search(self.history) == (problems == []), problems
        return not problems


@pytest.fixture
def story() -> Story:
    return Story()


def test_a_put_is_read(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("latest", (0, 1))
    story("get", (0, 1), ver=0)
    story("history", (0, 1))
    story("delete", (1, None))
    story("get")
    story("latest", (1, None))
    story("delete")
    assert story.is_good()


def test_a_stale_read(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("put", (1, 2), val=2)
    story("latest", (0, 1))
    assert not story.is_good()


def test_a_read_beside_a_put_may_be_older(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("put", (1, 2), val=2, at=(2, 9))
    story("latest", (0, 1))
    assert story.is_good()


def test_a_read_that_goes_back(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("put", (1, 2), val=2, at=(1, 9))
    story("latest", (1, 2))
    story("latest", (0, 1))
    assert not story.is_good()


def test_a_read_of_nothing_after_a_put(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("get")
    assert not story.is_good()


def test_nothing_while_a_delete_is_under_way(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("delete", outcome=Outcome.UNKNOWN)
    story("get")
    story("get", (0, 1), at=(2.5, 3))
    assert story.is_good(), "calls that touch are concurrent"
    story("get", (0, 1))
    assert not story.is_good(), "the tombstone was the latest already"


def test_two_values_at_one_version(story: Story) -> None:
    story("set", (0, 1), ver=0, val=1)
    story("set", (0, 2), ver=0, val=2)
    assert not story.is_good()


def test_two_writers_of_one_version(story: Story) -> None:
    story("put", (0, 1), val=1, at=(0, 9))
    story("put", (0, 1), val=1, at=(0, 9))
    assert not story.is_good()


def test_an_acknowledged_write_that_is_gone(story: Story) -> None:
    story("set", (5, 1), ver=5, val=1)
    story("get", ver=5)
    assert not story.is_good()


def test_a_dropped_version_is_not_gone(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("put", (1, 2), val=2)
    story("get", (1, 2), ver=0, outcome=Outcome.COMPACTED)
    assert story.is_good()
    story("get", (1, 2), ver=1, outcome=Outcome.COMPACTED)
    assert not story.is_good()


def test_a_value_that_nobody_proposed(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("get", (1, 2), ver=1)
    assert not story.is_good()


def test_a_value_from_the_future(story: Story) -> None:
    story("get", (0, 1))
    story("put", (0, 1), val=1)
    assert not story.is_good()


def test_a_put_that_is_not_newer(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("set", (4, 2), ver=4, val=2)
    story("put", (1, 3), val=3)
    assert not story.is_good()


def test_a_put_beside_a_set_with_a_gap(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("put", (1, 3), val=3, at=(1, 9))
    story("set", (4, 2), ver=4, val=2)
    assert story.is_good()


def test_a_put_that_leaves_a_gap(story: Story) -> None:
    story("put", (1, 1), val=1)
    story("get", ver=0)
    assert not story.is_good()


def test_a_lost_update(story: Story) -> None:
    story("put", (0, 1), val=1)
    story("update", (1, 2), base=1, val=2, at=(1, 9))
    story("update", (2, 3), base=1, val=3, at=(1, 9))
    assert not story.is_good()


def test_a_write_of_unknown_outcome_may_come_late(story: Story) -> None:
    story("set", (1, 5), ver=1, val=5, outcome=Outcome.UNKNOWN)
    story("get", ver=1)
    story("get", (1, 5), ver=1)
    assert story.is_good()
    story("get", ver=1)
    assert not story.is_good()


def test_a_failed_write_that_is_seen(story: Story) -> None:
    story("set", ver=1, val=5, outcome=Outcome.FAILED)
    story("get", (1, 5), ver=1)
    assert not story.is_good()


def test_a_put_of_unknown_outcome_written_twice(story: Story) -> None:
    story("put", val=5, outcome=Outcome.UNKNOWN)
    story("get", (0, 5), ver=0)
    assert story.is_good()
    story("get", (1, 5), ver=1)
    assert not story.is_good()


def test_an_update_that_is_applied_twice_between_two_reads(story: Story) -> None:
    story("put", (0, 0), val=0)
    story("update", (2, 2), base=1, val=2)
    assert not story.is_good()


@pytest.mark.parametrize("base", [20, 7])
def test_an_update_of_a_version_that_nobody_has_read(story: Story, base: int) -> None:
    story("put", (0, 10), val=10)
    story("put", (1, 20), val=20, outcome=Outcome.UNKNOWN)
    story("update", (2, 8), base=base, val=8)
    assert story.is_good() == (base == 20)


@pytest.mark.parametrize(("call", "val"), [("put", "same"), ("delete", None)])
def test_two_open_writes_explain_two_versions(story: Story, call: str, val: object) -> None:
    for _ in range(2):
        story(call, val=val, outcome=Outcome.UNKNOWN)
    for ver in 0, 2, 4:
        story("put", (ver, ver), val=ver)
        story("latest", (ver + 1, val))
        assert story.is_good() == (ver < 4)


def test_a_write_that_settle_denied(story: Story) -> None:
    story("put", (0, 5), val=5, outcome=Outcome.UNKNOWN)
    story("settle", ver=0, at=(3, 3.5))
    story.history[-1].of = 0
    assert not story.is_good(), "no other write can have taken that version"
    story("put", (0, 6), val=6)
    assert story.is_good()
    story("settle", (0, 6), ver=0)
    story.history[-1].of = 0
    assert not story.is_good()


def test_taken_by_the_same_value(story: Story) -> None:
    story("set", (0, 5), ver=0, val=5)
    story("set", (0, 5), ver=0, val=5, outcome=Outcome.TAKEN)
    assert not story.is_good()


def test_a_history_with_a_hole(story: Story) -> None:
    for ver in range(3):
        story("put", (ver, ver + 1), val=ver + 1)
    story("history", (1, 2), (2, 3))
    assert story.is_good(), "what is missing below may have been dropped"
    story("history", (0, 1), (2, 3))
    assert not story.is_good()


def test_a_read_beside_a_set_below_the_latest_may_take_two_moments(story: Story) -> None:
    story("latest", (5, 2), at=(0, 9))
    story("set", (7, 1), ver=7, val=1)
    story("get", ver=5)
    story("set", (5, 2), ver=5, val=2)
    assert story.is_good()
    assert not search(story.history, strict=True), "5 was never the latest"


# --- scans, and files ------------------------------------------------------------------------


def scanned(*shown: Entry, limit: int | None = None) -> list[str]:
    """What is wrong with a scan after puts to ``a1``, ``a2`` and ``b``."""
    puts = [
        Operation("c", number, "put", key, number, val=1, ended=number + 0.5)
        for number, key in enumerate(["a1", "a2", "b"])
    ]
    for each in puts:
        each.outcome, each.entries = Outcome.OK, [Entry(each.key, 0, 1)]
    scan = Operation("c", 3, "scan", "a", 3, ended=4, limit=limit)
    scan.outcome, scan.entries = Outcome.OK, list(shown)
    return check([*puts, scan])


def test_scans() -> None:
    first, second, other = (Entry(key, 0, 1) for key in ("a1", "a2", "b"))
    assert not scanned(first, second)
    assert not scanned(first, limit=1)
    assert scanned(first), "a key is left out"
    assert scanned(second, limit=1), "a key is left out before the last"
    assert scanned(second, first), "out of order"
    assert scanned(first, second, other), "another prefix"
    assert scanned(first, Entry("a2", 0, 2)), "another value"


def test_events_in_a_file(tmp_path: Path) -> None:
    path = tmp_path / "client.jsonl"
    times = iter([0.5, 1.5, 2.5, 3.5])
    with append_to(path) as write:
        recorder = Recorder("c", lambda: next(times), write)
        update = recorder.invoke("update", "k")
        recorder.attempt(update, None, [1, "x"])
        recorder.complete(update, Outcome.OK, Entry("k", 0, [1, "x"]))
        recorder.invoke("get", "k", ver=0)
    with path.open("a") as file:
        file.write('{"event": "compl')  # the client was killed here
    first, second = operations(read_events([path]))
    assert first == Operation(
        "c",
        0,
        "update",
        "k",
        0.5,
        ended=2.5,
        attempts=[Attempt(None, [1, "x"])],
        outcome=Outcome.OK,
        entries=[Entry("k", 0, [1, "x"])],
    )
    assert (second.ver, second.ended, second.outcome) == (0, math.inf, Outcome.UNKNOWN)
