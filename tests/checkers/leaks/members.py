"""A local cluster in another process, which can lose its quorum."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from paxoskv import sync


class Members:
    """The process that runs the cluster at ``addresses``."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.addresses = process.stdout.readline().split()

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Stop two of the three members for a block."""
        self._order("stop")
        try:
            yield
        finally:
            self._order("start")

    def _order(self, method: str) -> None:
        print(method, file=self._process.stdin, flush=True)
        assert self._process.stdout.readline(), "the cluster has ended"


@contextmanager
def open_members(lock: str) -> Iterator[Members]:
    """Run the cluster, and a client that holds a lock. Both end when their input is closed."""
    command, pipe = [sys.executable, __file__, lock], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        yield Members(process)


if __name__ == "__main__":
    with (
        sync.open_local_cluster() as cluster,
        sync.open_kv(cluster.addresses) as kv,
        kv.lock(sys.argv[1], ttl=3600),
    ):
        print(*cluster.addresses, flush=True)
        for line in sys.stdin:
            for index in 1, 2:
                getattr(cluster, line.strip())(index)
            print(flush=True)
