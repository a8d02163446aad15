"""Fixtures of the storage tests."""

from __future__ import annotations

import pytest

from paxoskv.member.storage.engines import ENGINE_VARIABLE, Engine
from tests.conftest import needs_rocksdict


@pytest.fixture(params=[pytest.param(Engine.ROCKSDB, marks=needs_rocksdict), Engine.SQLITE])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Engine:
    """Run the test once for each engine, which all new stores then have."""
    monkeypatch.setenv(ENGINE_VARIABLE, request.param)
    return request.param
