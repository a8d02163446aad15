"""A worker that fails at every job, or finishes all. Both releases run this file.

Usage: ``python -I worker.py fail|drain ADDRESS...``. For each block it prints a line with JSON: the
job's value, and its attempts. With ``fail`` it ends after one block.
"""

import json
import sys
from contextlib import suppress

import paxoskv


def main(mode: str, *addresses: str) -> None:
    with paxoskv.sync.open_kv(addresses, timeout=60) as kv, suppress(InterruptedError):
        while True:
            try:
                with kv.claim("queue/", ttl=60, wait=0.5) as job:
                    print(json.dumps([job.entry.val, job.attempts]), flush=True)
                    if mode == "fail":
                        raise InterruptedError
            except paxoskv.LockTimeout as error:
                if not error.held:
                    return


if __name__ == "__main__":
    main(*sys.argv[1:])
