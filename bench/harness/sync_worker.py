"""A client process of paxoskv with one blocking caller, like a worker of a web server."""

from __future__ import annotations

import sys
import time
from array import array
from collections.abc import Sequence
from itertools import count

from paxoskv import PaxosKVError, sync

from .certificates import client_context
from .load import Load, parse, wait_for_go, write_samples


def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples of those that completed, and how many failed."""
    assert load.callers == 1
    assert load.operation in ("set", "get")
    value = b"v" * load.size
    samples = array("d")
    errors = 0
    with sync.open_kv(addresses, ssl_context=client_context(load.certificates)) as kv:
        kv.put(load.name, value)
        wait_for_go()
        end = time.time() + load.seconds
        numbers = count()
        while (began := time.time()) < end:
            try:
                if load.operation == "set":
                    kv.set(f"{load.name}-{next(numbers)}", 0, value)
                elif kv.get(load.name) is None:
                    raise RuntimeError(f"{load.name!r} was written, but has no value")
            except PaxosKVError:
                errors += 1
            else:
                completed = time.time()
                samples.extend((completed, completed - began, 0))
    return samples, errors


if __name__ == "__main__":
    write_samples(*work(*parse(sys.argv[1:])))
