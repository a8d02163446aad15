"""A cluster of format 5, as release 0.2.0 (commit 8b7f8bb) left it.

Directory ``1`` was stopped cleanly. ``2`` was killed, so its last changes are only in its journal.
``3`` was stopped before those changes, and still has values that the others know to be deleted.
``expected.json`` has:

- ``acceptors``: for each directory, what that release remembers there: see :func:`remembered`.
- ``live``: the value of each key that a scan must list.
- ``deleted``: the version of the tombstone of each key that is deleted.
"""

from __future__ import annotations

import json
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import hold_directory

SMALL_JOURNAL: Final = {"JOURNAL_FILE_BYTES": 2**20, "MAX_RECORD_BYTES": 2**18}
"""The constants with which the journals were written, so their files are smaller than usual."""


def unpack(path: Path) -> Any:
    """Unpack the data directories ``path/1`` to ``path/3``, and return what is in them."""
    with tarfile.open(Path(__file__).with_name("cluster.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(path)
    return json.loads((path / "expected.json").read_bytes())


def remembered(directory: Path) -> dict[str, Any]:
    """Start an acceptor, and return the top, floor and registers of each of its keys."""
    with hold_directory(directory) as held, closing(held.disk()) as disk:
        keys = {
            name: {
                "top": key.top,
                "floor": key.floor,
                "registers": [key.register(ver) for ver in range(key.floor, key.reach + 1)],
            }
            for name, key in Host(held.identity, disk).acceptor.keys.after("", "")
        }
    return dict(json.loads(json.dumps(keys, default=bytes.hex)))
