"""The pytest plugin of paxoskv: the fixtures ``paxoskv_cluster`` and ``paxoskv_environment``.

pytest loads this module in every run, so paxoskv is imported only when a fixture is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .sync import LocalCluster


@pytest.fixture
def paxoskv_cluster() -> Iterator[LocalCluster]:
    """Run a fresh in-process cluster. Connect with ``open_kv(paxoskv_cluster.addresses)``.

    It works in plain, asyncio and trio tests. ``.stop(index)`` and ``.start(index)`` stop
    and start one of its three acceptors.
    """
    from .sync import open_local_cluster

    with open_local_cluster() as cluster:
        yield cluster


@pytest.fixture
def paxoskv_environment(
    paxoskv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> LocalCluster:
    """Point ``PAXOSKV_CLUSTER`` at ``paxoskv_cluster``, and remove the variables for TLS.

    ``open_kv()``, ``connect()`` and the commands that the test starts then reach that cluster,
    whichever one the shell names. The value of this fixture is the cluster.
    """
    from ._base.environment import TLS_VARIABLES

    monkeypatch.setenv("PAXOSKV_CLUSTER", ",".join(paxoskv_cluster.addresses))
    for name in (*TLS_VARIABLES, "PAXOSKV_CLIENT_CA"):
        monkeypatch.delenv(name, raising=False)
    return paxoskv_cluster
