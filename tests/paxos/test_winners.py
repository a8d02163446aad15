"""The table of winners: what it remembers, for how long, and in how much memory."""

from __future__ import annotations

import tracemalloc

import pytest

from paxoskv.limits import MAX_FRAME_REQUESTS, MAX_KEY_BYTES, MAX_VERSION
from paxoskv.paxos.messages import Instance, ProposalId
from paxoskv.paxos.winners import MAX_WINNER_BYTES, Winners

ME = b"m" * 16


def fill(winners, key, start, count):
    """Add the commits of one frame. No two share an object, as if each was an explicit Commit."""
    versions = range(MAX_VERSION - start - count, MAX_VERSION - start)
    winners.add({(key, ver): ProposalId(ver.to_bytes(16), ver) for ver in versions})


def test_r9_only_the_very_instance_has_a_winner():
    winners = Winners(float)
    winners.add({("2 a", 1): (ME, 7), ("b", 12): (ME, 8)})
    assert winners.of(Instance("2 a", 1)) == ProposalId(ME, 7)
    assert winners.of(Instance("b", 12)) == ProposalId(ME, 8)
    for other in Instance("a", 12), Instance("2b", 1), Instance("2 b", 1), Instance("b", 1):
        assert winners.of(other) is None


def test_r12_it_holds_the_latest_25_000_writes_and_says_how_far_that_reaches():
    frames = 0
    winners, reaches = Winners(lambda: frames), []
    for frames in range(1000):  # one a second
        fill(winners, "k" * 50, 100 * frames, 100)
        reach = winners.reach()
        reaches.append(reach)
        assert winners.of(Instance("k" * 50, MAX_VERSION - 100 * (frames - reach) - 1))
        assert not winners.of(Instance("k" * 50, MAX_VERSION - 100 * (frames - reach - 1) - 1))
    assert reaches[:250] == [*range(250)]
    assert 250 <= min(reaches[250:]) < max(reaches) < 600


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("key", "frames"),
    [("k", 200), ("k" * MAX_KEY_BYTES, 50), ("k" * (MAX_KEY_BYTES - 4) + "\U0001f511", 20)],
    ids=["short", "long", "long and wide"],
)
def test_r12_it_stays_within_its_memory(key, frames):
    tracemalloc.start()
    try:
        winners, sizes = Winners(float), []
        for frame in range(frames):
            fill(winners, key, frame * MAX_FRAME_REQUESTS, MAX_FRAME_REQUESTS)
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert MAX_WINNER_BYTES / 2 < max(sizes) <= MAX_WINNER_BYTES
