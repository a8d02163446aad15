"""The clients of the gateways tell a missed change from slowness. The chaos run uses them too."""

from __future__ import annotations

import pytest
import trio

from tests.checkers.chaos.broken_gateway import MISSED
from tests.checkers.chaos.http_clients import LAST_CHANGES, WATCHED, HttpClients

from . import gateways
from .run import simulate

pytestmark = pytest.mark.heavy

PATIENCE = 30.0
"""The seconds that each step may take after the healing. It is short to save CPU time."""


def violations(monkeypatch: pytest.MonkeyPatch, send) -> list[str]:
    """Return the violations of a run without faults, whose requests go through ``send``."""

    def start(right, *arguments):
        return HttpClients(lambda *request: send(right, *request), *arguments)

    monkeypatch.setattr(gateways, "HttpClients", start)
    monkeypatch.setattr(gateways, "PATIENCE", PATIENCE / 10)
    return simulate(0, 1.0, (), "gateways").violations


def test_changes_that_together_take_longer_than_the_patience_are_no_fault(monkeypatch) -> None:
    delay = 1.5 * PATIENCE / LAST_CHANGES

    async def write_slowly(send, method, path, body):
        if method != "GET" and WATCHED in path:
            await trio.sleep(delay)
        return await send(method, path, body)

    assert violations(monkeypatch, write_slowly) == []


@pytest.mark.parametrize("is_read", [False, True])
def test_a_change_whose_requests_fail_is_not_called_missed(monkeypatch, is_read: bool) -> None:
    written = []

    async def fail(send, method, path, body):
        if WATCHED in path and (written if is_read else method != "GET"):
            return await trio.lowlevel.checkpoint()
        if WATCHED in path and method != "GET":
            written.append(path)
        return await send(method, path, body)

    found = violations(monkeypatch, fail)
    assert [each for each in found if "'change' does not succeed" in each]
    assert not [each for each in found if MISSED in each]


def test_a_watcher_that_is_never_woken_has_missed_a_change(monkeypatch) -> None:
    async def never_wake(send, method, path, body):
        if WATCHED in path and "&index=" in path:
            await trio.sleep_forever()
        return await send(method, path, body)

    assert [each for each in violations(monkeypatch, never_wake) if MISSED in each]
