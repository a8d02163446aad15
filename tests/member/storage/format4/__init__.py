"""Clusters of format 4, as release 0.1.0 (commit df6a9c8) left them.

- ``killed``: all three acceptors were killed in the middle of writes of every kind, and one had
  been away before. There are values of every type, the longest names, gaps between versions, and
  promises and votes at ballots above 0 that nobody has finished.
- ``bundled``: all three were killed right after a few puts, whose votes are all still in bundles.
- ``worn``: acceptor 1 was stopped cleanly, and has missed the later writes. Acceptor 2 has several
  logs and tables. The log of acceptor 3 is torn in its last record, a promise that nobody has used.

Together, they have every form of record of that format. Each archive has the data directories
``1``, ``2`` and ``3``, and ``expected.json``, which says what that release finds in them:

- ``acceptors``: for each directory what the acceptor remembers, by key: its summary (``top``,
  ``floor``, ``chosen``), and its ``registers`` by version (``promised``, ``voted``, ``chosen``).
- ``reads``: what a client of the three must read, by key and version. These are the newest versions
  that a writer was told of, and others may exist. But a key with no version here has none at all.

Bytes are in hexadecimal, values in CBOR; a value that is null is a tombstone.
"""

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
        The content of ``expected.json``.
    """
    with tarfile.open(Path(__file__).with_name(f"{cluster}.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(path)
    return json.loads((path / "expected.json").read_bytes())
