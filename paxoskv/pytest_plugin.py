"""The pytest plugin of paxoskv: the fixture ``paxoskv_cluster``.

pytest loads this module in every run, so paxoskv is imported only when the fixture is used.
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
