"""A cluster of format 5, as the release that wrote it left it; `make.py` says what is in it."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any


def unpack(path: Path) -> Any:
    """Unpack the data directories ``path/1`` to ``path/3``, and return what is in them."""
    with tarfile.open(Path(__file__).with_name("cluster.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(path)
    return json.loads((path / "expected.json").read_bytes())
