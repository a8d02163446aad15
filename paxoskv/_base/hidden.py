"""Keeps a test with the fixture ``paxoskv_environment`` from the cluster that the shell names.

Changing ``PAXOSKV_CLUSTER`` is not enough: a module may have made its client, or read the variable,
when pytest collected the tests.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Final

PORTAL_THREAD: Final = "paxoskv"
"""The name of the threads that run the clients of ``sync`` and ``aio``."""

hidden_addresses: Final[set[str]] = set()
"""In lower case. Only the pytest plugin fills this, so a caller should test it first."""


def refuse_hidden(addresses: Iterable[object]) -> None:
    """Raise ``RuntimeError`` if one of a client's addresses is hidden.

    A portal thread is exempt, because its callers are refused in their own threads. It must go on
    renewing locks and updating mirrors, which later tests without the fixture may need.
    """
    found = hidden_addresses.intersection(str(each).lower() for each in addresses)
    if found and threading.current_thread().name != PORTAL_THREAD:
        raise RuntimeError(
            "this test has the fixture paxoskv_environment, but this client would reach "
            f"{min(found)}, which the shell names: make the client, or import its module afresh, "
            "in a fixture that requests paxoskv_environment, as docs/testing.md shows"
        )
