"""A client process of etcd in Python: one caller, through aetcd on asyncio."""

from __future__ import annotations

import asyncio
import sys
import time
from array import array
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aetcd  # type: ignore[import, unused-ignore]
import grpc  # type: ignore[import, unused-ignore]

from bench.harness.certificates import CA, CERT, KEY
from bench.harness.load import SHARED_KEY, Load, parse, wait_for_go, write_samples

TRANSACTION = 128
"""The most operations that etcd accepts in one transaction."""


def connect(url: str) -> Any:
    """Return a client of one member, for an ``async with`` block."""
    address = urlsplit(url)
    assert address.hostname is not None
    assert address.port is not None
    return aetcd.Client(address.hostname, address.port)


def _use_tls(directory: str) -> None:
    """Make all clients of this process use mutual TLS. aetcd has no option for it, but gRPC has."""
    files = (Path(directory, name).read_bytes() for name in (CA, KEY, CERT))
    credentials = grpc.ssl_channel_credentials(*files)
    rpc: Any = import_module("aetcd.rpc")
    rpc.insecure_channel = partial(grpc.aio.secure_channel, credentials=credentials)


async def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples of those that completed, and how many failed."""
    assert load.callers == 1
    assert load.operation in ("put", "get", "overwrite")
    (url,) = addresses
    own, value = load.name.encode(), b"v" * load.size
    samples = array("d")
    errors = 0
    if load.certificates:
        _use_tls(load.certificates)
    async with connect(url) as client:
        await client.put(own, value)
        await asyncio.to_thread(wait_for_go)
        end = time.time() + load.seconds
        numbers = count()
        while (began := time.time()) < end:
            try:
                if load.operation == "put":
                    await client.put(b"%b-%d" % (own, next(numbers)), value)
                elif load.operation == "overwrite":
                    await client.put(SHARED_KEY.encode(), value)
                elif await client.get(own) is None:
                    raise RuntimeError(f"{load.name!r} was written, but has no value")
            except aetcd.ClientError:
                errors += 1
            else:
                completed = time.time()
                samples.extend((completed, completed - began, 0))
    return samples, errors


if __name__ == "__main__":
    write_samples(*asyncio.run(work(*parse(sys.argv[1:]))))
