"""No addition counts twice while things fail, and `delete_prefix` deletes no value with a TTL."""

from __future__ import annotations

from typing import Any

import pytest

from paxoskv import Unavailable
from paxoskv.client.client import Client
from paxoskv.client.features.deletion import Deletion
from tests.checkers.conftest import Search

from .run import simulate
from .seams import replaced

_append = Client.append


async def _append_again(self: Client, name: str, *args: Any, **options: Any) -> Any:
    while True:
        try:
            return await _append(self, name, *args, **options)
        except Unavailable:
            if name != "add":
                raise
            options = {}


BREAKS = {
    "a batch is sent again": (Client, "append", _append_again, "counts twice"),
    "a ttl is ignored": (Deletion, "should_delete", lambda *_: True, "delete_prefix has left"),
    "a lock is ignored": (Deletion, "_is_protected", lambda *_: False, "include_ttl has left"),
}


@pytest.mark.slow
def test_tenants_work_while_things_fail(search: Search) -> None:
    def settles_a_batch(seed: int) -> int:
        report = simulate(seed, 4.0, work="calls+changes+tenants", brief=True)
        assert not report.violations
        return report.outcomes["added"] and report.outcomes["settled additions"]

    search(40, settles_a_batch)


@pytest.mark.slow
@pytest.mark.parametrize("name", BREAKS)
def test_what_is_broken_is_found(name: str, search: Search) -> None:
    owner, attribute, broken, wrong = BREAKS[name]

    def find(seed: int) -> list[str]:
        with replaced(owner, attribute, broken):
            violations = simulate(seed, 4.0, work="locks+tenants", brief=True).violations
        return [each for each in violations if wrong in each]

    search(60, find)
