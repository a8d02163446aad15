"""Clusters of format 4, as the release that wrote it left them; `make.py` says what is in them."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any, Final

CLUSTERS: Final = ("killed", "bundled", "worn")
"""The names of the clusters."""


def unpack(cluster: str, path: Path) -> Any:
    """Unpack the data directories of a cluster: ``path/1``, ``path/2`` and ``path/3``.

    Returns:
        What the release that wrote them finds there, as `make.py` describes it.
    """
    with tarfile.open(Path(__file__).with_name(f"{cluster}.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(path)
    return json.loads((path / "expected.json").read_bytes())
