"""The image that docs/deploy/Dockerfile builds."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from .images import stand_in
from .tools import ROOT, run, unique_name


@pytest.fixture(scope="session")
def base() -> str:
    return stand_in()


@pytest.fixture(scope="session")
def image(base: str) -> Iterator[str]:
    """Build the image. While it exists, Compose finds its layers in the cache."""
    name, stage = unique_name(), unique_name()
    build = "docker", "build", "--file", ROOT / "docs/deploy/Dockerfile", f"--build-arg=BASE={base}"
    run(*build, "--target", "build", "--tag", stage, ROOT)  # named, so that it can be removed
    run(*build, "--tag", name, ROOT)
    yield name
    run("docker", "image", "rm", name, stage)
