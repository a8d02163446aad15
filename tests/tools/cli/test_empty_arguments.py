"""An unset shell variable leaves an empty argument, which must not stand for all keys."""

from __future__ import annotations

import pytest

from paxoskv import Compacted, sync

from .shell import command


@pytest.mark.parametrize("right", ["read", "write"])
def test_a_token_for_all_keys_takes_its_own_option(
    paxoskv_cluster: sync.LocalCluster, right: str
) -> None:
    def token(*words: str):
        return command("token", *words, "--timeout=60", cluster=paxoskv_cluster.addresses)

    refused = token("add", "blog", f"--{right}", "blog/", f"--{right}", "")
    assert (refused.code, refused.output, f"--{right}-all" in refused.error) == (2, b"", True)
    added = token("add", "all", f"--{right}-all")
    assert (added.code, added.error) == (0, "")
    (made,) = token("list").json
    assert (made["name"], made[right], made["read"] + made["write"]) == ("all", [""], [""])


def test_only_compact_without_a_prefix_drops_the_old_versions_of_all_keys(
    paxoskv_cluster: sync.LocalCluster,
) -> None:
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv:
        for value in "old", "new":
            kv.put("a", value)
        assert command("compact", "", cluster=paxoskv_cluster.addresses).code == 2
        assert kv.get("a", 0).val == "old"
    assert command("compact", "--timeout=60", cluster=paxoskv_cluster.addresses).code == 0
    with sync.open_kv(paxoskv_cluster.addresses, timeout=60) as kv, pytest.raises(Compacted):
        kv.get("a", 0)
