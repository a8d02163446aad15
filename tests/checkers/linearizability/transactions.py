"""Checks that calls on several keys are atomic and strictly serializable (rule R14).

Each run of a call's function has a name, and every value that it writes holds that name. It is
recorded, with the names that it has read, before anything is proposed. So the last value of a key
leads back through all its writes, also those of clients that have died, and no search is needed.

An event has the name of its ``call``, and is one of:

- "began", ``at`` a time of one clock;
- "ran": a ``run`` has seen the ``reads``, a run's name for each key, and wants the ``writes``;
- "ended", ``at`` a time. ``is_done`` tells whether its last run has taken effect, or none has.
  A call whose outcome is unknown has no such event;
- "gathered": it has got the ``reads``, each at a moment of its own, but with whole transactions;
- "fenced": it may take effect only while the holder with a ``token`` has the ``lock``;
- "fenced off": ``at`` a time, all holders below a ``token`` had lost the ``lock``. This is no call,
  so its name has no other event.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Final

from .history import Event

FIRST: Final = ""
"""The name that stands for a key that has never been written."""

HALF: Final = "half a transaction is written"
LOST: Final = "an acknowledged write is lost"
UNWANTED: Final = "a write has taken effect against its call's word"
DIRTY: Final = "a read has seen a write that never took effect"
TORN: Final = "get_many shows half a transaction"
NO_ORDER: Final = "no serial order explains these calls"


def check_transactions(events: Iterable[Event], last: Mapping[str, str]) -> Iterator[str]:
    """Yield what is wrong with some events, given the run that has written each key last."""
    by_kind: defaultdict[str, list[Event]] = defaultdict(list)
    for event in events:
        by_kind[event["event"]].append(event)
    runs = {each["run"]: each for each in by_kind["ran"]}
    last_runs = {each["call"]: each for each in by_kind["ran"]}
    ends = {each["call"]: each for each in by_kind["ended"]}
    following = {key: _writes_of(key, name, runs) for key, name in last.items()}
    effective = []
    for name, run in runs.items():
        end, is_last = ends.get(run["call"]), last_runs[run["call"]] is run
        is_done = is_last and end is not None and end["is_done"]
        has = [key for key in run["writes"] if name in following[key]]
        if has and has != run["writes"]:
            yield f"{HALF}: only {has} of {run}"
        elif is_done and has != run["writes"]:
            yield f"{LOST}: {run}"
        elif has and not (is_done or (is_last and end is None)):
            yield f"{UNWANTED}: {run}"
        if has or is_done:
            effective.append(run)
            if any(read not in following[key] for key, read in run["reads"].items()):
                yield f"{DIRTY}: {run}"
    yield from _check_gathered(by_kind["gathered"], effective, following)
    for each in by_kind["gathered"]:
        for key, read in each["reads"].items():
            name = f"{each['call']} {key}"
            runs[name] = {"call": each["call"], "run": name, "reads": {key: read}}
            effective.append(runs[name])
    if cycle := _cycle(effective, following, by_kind):
        yield f"{NO_ORDER}: {[runs[each] for each in cycle if each in runs]}"


def _check_gathered(
    gathered: list[Event], runs: list[Event], following: Mapping[str, Mapping[str, str | None]]
) -> Iterator[str]:
    """Yield the results that have only some writes of one of the runs that have taken effect."""
    ages = {key: {name: age for age, name in enumerate(each)} for key, each in following.items()}
    runs = [run for run in runs if run["writes"][1:]]
    for each in gathered:
        shown = {key: ages[key].get(read) for key, read in each["reads"].items()}
        if None in shown.values():
            yield f"{DIRTY}: {each}"
            continue
        for run in runs:
            keys = [key for key in run["writes"] if key in shown and run["run"] in ages[key]]
            if len({shown[key] <= ages[key][run["run"]] for key in keys}) > 1:
                yield f"{TORN}: {each} has a part of {run}"


def _writes_of(key: str, last: str, runs: Mapping[str, Event]) -> dict[str, str | None]:
    """Return the run that follows each effective write of a key, from the last, which has None."""
    following: dict[str, str | None] = {last: None}
    while last != FIRST:
        previous = runs[last]["reads"][key]
        following[previous], last = last, previous
    return following


def _cycle(
    runs: list[Event],
    following: Mapping[str, Mapping[str, str | None]],
    by_kind: Mapping[str, list[Event]],
) -> list[object]:
    """Return runs of which each must precede the next, and the last the first, if there are any."""
    order: TopologicalSorter[object] = TopologicalSorter()
    moments = [*by_kind["began"], *by_kind["ended"], *by_kind["fenced off"]]
    moments.sort(key=lambda each: (each["at"], each["event"]))
    losses = [each for each in moments if each["event"] == "fenced off"]
    fences = {each["call"]: each for each in by_kind["fenced"]}
    nodes = {(each["event"], each["call"]): None for each in moments}
    for earlier, later in pairwise(nodes):
        order.add(later, earlier)
    for run in runs:
        name = run["run"]
        order.add(name, ("began", run["call"]), *run["reads"].values())
        order.add(("ended", run["call"]), name)
        if fence := fences.get(run["call"]):
            of_lock = (each for each in losses if each.get("lock") == fence.get("lock"))
            for loss in [each for each in of_lock if each["token"] > fence["token"]][:1]:
                order.add(("fenced off", loss["call"]), name)
        for key, read in run["reads"].items():
            if (overwriter := following[key].get(read)) not in {None, name}:
                order.add(overwriter, name)
    try:
        order.prepare()
    except CycleError as error:
        return error.args[1][1:]
    return []
