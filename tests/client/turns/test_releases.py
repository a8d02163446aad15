"""Writers of this code share a key with the clients and members of 0.11.0, from git's history."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest
import trio

import paxoskv
from paxoskv.client.links import _dial
from tests.client.steps import addresses, warm
from tests.client.together import together
from tests.support import network

pytestmark = pytest.mark.slow

RELEASE = "7344f2c"


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    """That release under the name ``earlier``, so that both can share one simulated clock."""
    folder, paths = tmp_path_factory.mktemp("release"), ["paxoskv", "tests/support/network.py"]
    command = ["git", "archive", RELEASE, *paths]
    archive = subprocess.check_output(command, cwd=Path(__file__).parents[3])
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    package = (folder / "paxoskv").rename(folder / "earlier")
    (folder / paths[1]).rename(package / "network.py")
    for path in package.rglob("*.py"):
        path.write_text(
            re.sub(r'(from |import |setattr\(")paxoskv\b', r"\1earlier", path.read_text())
        )
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        import_module("earlier.network")
        yield import_module("earlier")


async def update(kv, _):
    await kv.update("foo", lambda old: old + 1)


async def get_and_set(kv, release):
    while True:
        seen = await kv.get("foo")
        with suppress(release.VersionTaken, release.Compacted):
            return await kv.set("foo", seen.ver + 1, seen.val + 1, exclusive=True)


async def writes(earlier, cluster, releases, write, distance):
    """Return how often the writer of each release writes in 200 round trips, once all have met."""

    async def run(number, release):
        async with release.open_kv(addresses(members)) as kv:
            for member in members:
                member.set_distance(kv, distance)
            await warm(kv)
            await trio.sleep_until(begin)
            while True:
                await write(kv, release)
                done[number] += trio.current_time() > begin + 50 * round_trip

    done, round_trip = Counter(), 2 * distance + network.ROUND_TRIP
    ours, theirs = _dial, earlier.client.links._dial
    source, other = (ours, theirs) if cluster is network else (theirs, ours)
    async with cluster.network() as members:
        with pytest.MonkeyPatch.context() as patch:
            for name in "look_up", "_connect":
                patch.setattr(other, name, getattr(source, name))
            async with paxoskv.open_kv(addresses(members)) as kv:
                await kv.put("foo", 0)
            begin = trio.current_time() + 1
            with trio.move_on_at(begin + 250 * round_trip):
                await together(*[partial(run, *each) for each in enumerate(releases)])
    return [done[number] for number in range(len(releases))]


@pytest.mark.parametrize("write", [update, get_and_set])
@pytest.mark.parametrize("distance", [0, 0.04])
async def test_all_go_on_writing_and_the_rate_stays_within_a_fifth(
    autojump_clock, earlier, distance, write
):
    before = await writes(earlier, earlier.network, [earlier] * 4, write, distance)
    for cluster in earlier.network, network:
        mixed = await writes(earlier, cluster, [earlier, paxoskv] * 2, write, distance)
        assert sum(mixed) >= 0.8 * sum(before)
        assert min(mixed) >= 0.4 * min(before) > 0
