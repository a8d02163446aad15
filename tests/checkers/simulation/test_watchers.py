"""The simulation finds what is broken on purpose for those who watch."""

from __future__ import annotations

import pytest

from paxoskv.client.features.following import ClientPrefixWatch
from paxoskv.client.links.link import Link
from paxoskv.member.jobs import settling
from tests.checkers.conftest import Search

from .run import simulate

MAX_SEEDS = 100
"""Within how many seeds each break is found."""


async def _find_nothing(*_: object) -> None:
    """Settle no version."""


def _trust_feeds(*_: object) -> bool:
    """Look up no key, although an acceptor may tell a value that is deleted by now."""
    return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (settling, "_look", _find_nothing),
        (ClientPrefixWatch, "_needs_look_up", _trust_feeds),
    ],
)
def test_what_is_broken_is_found(
    monkeypatch: pytest.MonkeyPatch, search: Search, owner: object, name: str, broken: object
) -> None:
    monkeypatch.setattr(owner, name, broken)
    search(MAX_SEEDS, lambda seed: simulate(seed, seconds=3.0).findings[:1])


def test_a_watch_that_stays_at_an_acceptor_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Link, "unsubscribe", lambda *_, **__: None)
    assert any("still has" in each for each in simulate(0, 1.0, [], "locks").violations)
