"""A member notices a `--cluster` that does not lead to the other members."""

from __future__ import annotations

import pytest
import trio

from paxoskv._base.identity import Address, new_cluster, parse_addresses
from paxoskv.errors import DirectoryError
from paxoskv.member.founding.settings import ClusterCheck
from tests.client.admin.lettered import at, lettered_cluster

WARNING = "leads to no other member"


async def check(nodes, letter: str, listed: str) -> None:
    """Run the check for a while. Another cluster is at x; y and z are other names of it and b."""
    nodes.net.run(*new_cluster([Address("x", 1)]))
    nodes.net.at[Address("y", 1)] = nodes[letter]
    nodes.net.at[Address("z", 1)] = nodes.get("b", nodes[letter])
    with trio.move_on_after(20):
        await ClusterCheck(nodes[letter].host, parse_addresses(at(listed))).run()


@pytest.mark.parametrize(
    ("listed", "warnings"),
    [("abc", 0), ("ac", 0), ("az", 0), ("a", 1), ("aq", 1), ("ax", 1), ("y", 1), ("ar", 1)],
)
async def test_a_member_warns_once_and_goes_on(
    autojump_clock, listed: str, warnings: int, caplog
) -> None:
    async with lettered_cluster("abcr") as nodes:
        await nodes.change("abcr", "abc")
        nodes.stop("c")
        await check(nodes, "a", listed)
    assert caplog.text.count(WARNING) == caplog.text.count("with --cluster a:1,b:1,c:1") == warnings


async def test_the_only_member_warns_once_its_cluster_has_grown(autojump_clock, caplog) -> None:
    async with lettered_cluster("a") as nodes, trio.open_nursery() as nursery:
        nursery.start_soon(check, nodes, "a", "a")
        await trio.sleep(10)
        assert WARNING not in caplog.text
        await nodes.change("a", "abc")
    assert WARNING in caplog.text


@pytest.mark.parametrize("listed", ["x", "nx", "yx"])
async def test_r10_a_newcomer_stops_if_only_another_cluster_answers(
    autojump_clock, listed: str
) -> None:
    async with lettered_cluster() as nodes:
        nodes.join("n")
        with pytest.raises(DirectoryError, match=r"another cluster.*may be emptied"):
            await check(nodes, "n", listed)


@pytest.mark.parametrize(("listed", "warnings"), [("xb", 0), ("z", 0), ("nq", 1)])
async def test_a_newcomer_goes_on_without_such_proof(
    autojump_clock, listed: str, warnings: int, caplog
) -> None:
    async with lettered_cluster() as nodes:
        nodes.join("n")
        await check(nodes, "n", listed)
    assert caplog.text.count("may be emptied") == warnings


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_directory_that_has_served_is_never_called_unused(
    autojump_clock, is_removed: bool, caplog
) -> None:
    async with lettered_cluster() as nodes:
        await nodes.change("abc", "abcn")
        if is_removed:
            await nodes.change("abcn", "abc")
        await check(nodes, "n", "x")
    assert "emptied" not in caplog.text
