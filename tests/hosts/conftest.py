"""Fixtures of the tests that need root."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from . import ISOLATED
from .tools import Security

collect_ignore_glob = [] if ISOLATED in os.environ else ["*"]


@pytest.fixture(autouse=True)
def _isolated() -> None:
    """Refuse a test that was named on pytest's command line: it would change the machine."""
    if ISOLATED not in os.environ:
        pytest.fail("run this test with `nox -s hosts` or `python -m tests.hosts`", pytrace=False)


@pytest.fixture(params=["plain", "tls"])
def security(request: pytest.FixtureRequest, tmp_path: Path) -> Security:
    """Run the test twice: without TLS, and with it."""
    return Security(tmp_path / "certificates" if request.param == "tls" else None)
