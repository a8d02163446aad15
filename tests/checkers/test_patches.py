"""The patch of every planted bug still fits the code. Only a search shows that it is found."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

import pytest

import paxoskv
from paxoskv.paxos import ballots
from tests.locks import breaks as locks
from tests.member.acceptor import test_histories
from tests.member.storage import test_journal
from tests.paxos import breaks as paxos
from tests.support import purge_bugs
from tests.support.breaks import Break, applied, find_error, replacement

from .chaos import broken_audit, broken_client, broken_member
from .model import breaks as model
from .model import set_breaks
from .simulation.bugs.table import BUGS
from .starvation import bugs as starvation

TABLES = {
    "paxos": paxos.BREAKS,
    "model": model.BREAKS,
    "sets": set_breaks.BREAKS,
    "locks": locks.BREAKS,
    "purges": purge_bugs.BUGS,
    "histories": test_histories.BREAKS,
    "journal": test_journal.BREAKS,
    "chaos": {name: each.patch for name, each in broken_member.BUGS.items()},
    "audit": {name: patch for name, (patch, _) in broken_audit.BUGS.items()},
    "direct": {name: patch for name, (patch, _) in broken_client.DIRECT_BUGS.items()},
    "simulation": {name: each.patch for name, each in BUGS.items()},
    "setup": {f"{each.name} of {name}": each for name in BUGS for each in BUGS[name].runs.setup},
}
PATCHES = {f"{table}: {name}": rows[name] for table, rows in TABLES.items() for name in rows}


@cache
def private_names() -> set[str]:
    files = Path(paxoskv.__file__).parent.rglob("*.py")
    return {word for file in files for word in re.findall(r"\b_\w+", file.read_text())}


def takes_the_calls(wrong: Callable[..., object], right: Callable[..., object]) -> bool:
    """Return whether ``wrong`` takes the required arguments of ``right``, and perhaps some more."""
    spec = inspect.getfullargspec(right)
    keywords = dict.fromkeys({*spec.kwonlyargs} - {*(spec.kwonlydefaults or ())})
    for optional in range(len(spec.defaults or ()) + 1):
        with suppress(TypeError):
            inspect.signature(wrong).bind(*spec.args[: len(spec.args) - optional], **keywords)
            return True
    return bool(spec.varargs)


def check(patch: Break) -> None:
    """Apply a patch, and compare what it puts there with what was there."""
    if patch.needs:
        check(patch.needs)
    right = getattr(patch.owner, patch.name)
    with applied(patch):
        wrong = getattr(patch.owner, patch.name)
    assert wrong != right, "it changes nothing"
    if not inspect.isfunction(wrong):
        return
    assert callable(right), "what it replaces is no function"
    if inspect.isfunction(right):
        assert takes_the_calls(wrong, right), "the parameters differ"
    if inspect.iscoroutinefunction(wrong):
        assert inspect.iscoroutinefunction(right), "what it replaces is not async"
    if right.__module__.startswith("paxoskv."):
        used = {*re.findall(r"\.(_[a-z]\w*)", inspect.getsource(wrong))}
        assert not used - private_names(), "it uses attributes that are gone"


@pytest.mark.parametrize("name", PATCHES)
def test_a_patch_fits(name: str) -> None:
    check(PATCHES[name])


@pytest.mark.parametrize("name", starvation.BUGS)
def test_an_earlier_rule_for_turns_can_be_planted(name: str) -> None:
    with starvation.BUGS[name]():
        pass


async def _async(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "complaint"),
    [
        (ballots, "renamed", None, "has no attribute"),
        (ballots, "MAX_STEP", ballots.MAX_STEP, "changes nothing"),
        (ballots, "MAX_STEP", lambda: 2, "no function"),
        (ballots.Ballots, "draw", lambda self: None, "parameters differ"),
        (ballots.Ballots, "draw", _async, "not async"),
        (ballots.Ballots, "draw", lambda self, *_: self._long_since_renamed, "are gone"),
    ],
)
def test_a_stale_patch_is_noticed(owner: object, name: str, wrong: object, complaint: str) -> None:
    with pytest.raises((AssertionError, AttributeError), match=complaint):
        check(replacement(owner, name, wrong))


def test_a_search_accepts_only_the_named_violation_and_only_if_the_patch_causes_it() -> None:
    def run(seed: int) -> None:
        assert seed != 0, "always wrong"
        assert ballots.MAX_STEP, "no step"

    search = partial(find_error, replacement(ballots, "MAX_STEP", 0), run, 2, (AssertionError,))
    search("no step")
    with pytest.raises(pytest.fail.Exception, match="not found"):
        search("another violation")
    with pytest.raises(AssertionError, match="always wrong"):
        search("always wrong")
