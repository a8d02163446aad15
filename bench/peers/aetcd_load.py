"""A client process of etcd in Python, with one caller.

It calls aetcd's gRPC stubs on a blocking channel, which takes less CPU time than asyncio does.
"""

from __future__ import annotations

import sys
import time
from array import array
from collections.abc import Sequence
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


def _channel(url: str, certificates: str) -> Any:
    """Return a blocking channel to one member, with mutual TLS if there are certificates."""
    target = urlsplit(url).netloc
    if not certificates:
        return grpc.insecure_channel(target)
    files = (Path(certificates, name).read_bytes() for name in (CA, KEY, CERT))
    return grpc.secure_channel(target, grpc.ssl_channel_credentials(*files))


def work(load: Load, addresses: Sequence[str]) -> tuple[array[float], int]:
    """Make the calls. Return the samples of those that completed, and how many failed."""
    assert load.callers == 1
    assert load.operation in ("put", "get", "overwrite")
    (url,) = addresses
    own, value = load.name.encode(), b"v" * load.size
    samples = array("d")
    errors = 0
    rpc: Any = import_module("aetcd.rpc")
    with _channel(url, load.certificates) as channel:
        kv = rpc.KVStub(channel)
        kv.Put(rpc.PutRequest(key=own, value=value))
        wait_for_go()
        end = time.time() + load.seconds
        numbers = count()
        while (began := time.time()) < end:
            try:
                if load.operation == "put":
                    kv.Put(rpc.PutRequest(key=b"%b-%d" % (own, next(numbers)), value=value))
                elif load.operation == "overwrite":
                    kv.Put(rpc.PutRequest(key=SHARED_KEY.encode(), value=value))
                elif not kv.Range(rpc.RangeRequest(key=own)).kvs:
                    raise RuntimeError(f"{load.name!r} was written, but has no value")
            except grpc.RpcError:
                errors += 1
            else:
                completed = time.time()
                samples.extend((completed, completed - began, 0))
    return samples, errors


if __name__ == "__main__":
    write_samples(*work(*parse(sys.argv[1:])))
