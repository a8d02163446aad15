"""``python -m bench storm`` measures. No speed is asserted."""

from __future__ import annotations

import re

import pytest
from click.testing import CliRunner

from bench.__main__ import main
from tests.conftest import needs_openssl


@pytest.mark.slow
@needs_openssl
def test_a_small_storm() -> None:
    result = CliRunner().invoke(main, ["storm", "--clients=5", "--ttl=4", "--pause=0.1"])
    assert result.exit_code == 0, result.output
    assert re.search(r"5 clients were back .*; 0 leases were lost; [1-9]", result.output)
