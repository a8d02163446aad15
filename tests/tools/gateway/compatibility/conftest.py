from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from .deployment import Deployment, deploy


@pytest.fixture
async def deployment(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deploy(tmp_path) as running:
        yield running
