"""Make ``cluster.tar.xz``: a cluster of format 5, as the release that wrote it left it.

That is release 0.2.0, commit 8b7f8bb. Run this with a Python that has it installed:

    python -P tests/member/storage/format5/make.py

Directory ``1`` was stopped cleanly. ``2`` was killed, so its last changes are only in its journal.
``3`` was stopped before those changes, and still has values that the others know to be deleted.
The files of the journals are smaller than usual. ``expected.json`` has:

- ``acceptors``: for each directory, what that release remembers there: see :func:`remembered`.
- ``live``: the value of each key that a scan must list.
- ``deleted``: the version of the tombstone of each key that is deleted.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

if __name__ == "__main__":  # where that release has them
    from paxoskv.acceptor.host import Host
    from paxoskv.storage import journal
    from paxoskv.storage.directory import hold_directory
    from paxoskv.storage.disk import FORMAT
else:  # the tests use `remembered` with today's code
    from paxoskv.member.acceptor.host import Host
    from paxoskv.member.storage.directory import hold_directory

from paxoskv import sync
from paxoskv._base.identity import Address

SMALL_JOURNAL = {"JOURNAL_FILE_BYTES": 2**20, "MAX_RECORD_BYTES": 2**18}
SERVE = f"""
from paxoskv.storage import journal
vars(journal).update({SMALL_JOURNAL})
import paxoskv.__main__
"""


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


def serve(directory: Path, stack: ExitStack) -> subprocess.Popen[str]:
    command = [sys.executable, "-P", "-c", SERVE, "serve", str(directory)]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    stack.callback(process.kill)
    assert process.stderr is not None
    assert any(line.startswith("listening on") for line in process.stderr)
    return process


def stop(process: subprocess.Popen[str]) -> None:
    process.terminate()
    assert process.wait() == 0


def write(directories: list[Path], addresses: list[str], stack: ExitStack) -> dict[str, Any]:
    """Serve a new cluster, write to it, and end it. Return what clients must find there."""
    first, second, third = (serve(each, stack) for each in directories)
    with sync.open_kv(addresses, timeout=60) as kv:
        for number in range(60):
            kv.put(f"jobs/{number:02}", number)
        for number in range(20):
            kv.delete(f"jobs/{number:02}")
        for number in range(20):
            kv.put("many versions", number)
        kv.put("large", "v" * 2000)
        kv.put("expires", "late", ttl=86400)
        stop(third)
        stop(second)
        second = serve(directories[1], stack)
        for number in range(20, 50):
            kv.delete(f"jobs/{number:02}")
        for number in range(5):
            kv.put(f"jobs/{number:02}", "again")
        live = {entry.key: entry.val for entry in kv.scan("")}
        deleted = {f"jobs/{number:02}": 1 for number in range(5, 50)}
        second.kill()
        second.wait()
    stop(first)
    return {"live": live, "deleted": deleted}


def main() -> None:
    assert FORMAT == 5, "this needs release 0.2.0"
    vars(journal).update(SMALL_JOURNAL)
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = [Address(*each.getsockname()) for each in listeners]
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        base = Path(scratch, "cluster")
        from paxoskv.storage.directory import init_cluster  # where that release has it

        directories = init_cluster(base, addresses)
        expected = write(directories, [*map(str, addresses)], stack)
        copies = shutil.copytree(base, Path(scratch, "copies"))
        expected["acceptors"] = {each.name: remembered(copies / each.name) for each in directories}
        (base / "expected.json").write_text(json.dumps(expected))
        with tarfile.open(Path(__file__).with_name("cluster.tar.xz"), "w:xz") as archive:
            for path in sorted(base.rglob("*")):
                if not path.name.startswith("LOG"):
                    archive.add(path, str(path.relative_to(base)), recursive=False)


if __name__ == "__main__":
    main()
