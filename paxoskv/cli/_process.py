"""What a process that runs acceptors needs: RocksDB, file descriptors, and signal handling."""

from __future__ import annotations

import json
import mmap
import resource
import shlex
import signal
import sys
import sysconfig
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import unquote

import click
import trio

from ..errors import StoreError
from ..limits import MAX_CONNECTIONS, MAX_OPEN_TABLES, MIB, MIN_CONNECTIONS

_OTHER_FILES: Final = 64  # allowance for open files other than connections and RocksDB tables

_ADDRESS_SPACE: Final = 384 * MIB
"""The address space that RocksDB reserves at startup, mostly for thread stacks. It aborts the
process if that fails."""


def check_rocksdb() -> None:
    """Check that RocksDB is installed, and has enough address space to start.

    Raises:
        StoreError: either check fails.
    """
    try:
        import rocksdict  # noqa: F401
    except ImportError as error:
        raise StoreError(
            f"an acceptor's directory needs the package rocksdict ({error}), which exists for "
            "Python 3.11 to 3.14, except free-threaded builds. Clients work without it. "
            f"{_how_to_get_rocksdict(error)}"
        ) from None
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    try:
        mmap.mmap(-1, _ADDRESS_SPACE, flags=flags, prot=mmap.PROT_READ).close()
    except OSError:
        raise StoreError(
            f"too little memory: this process cannot reserve {_ADDRESS_SPACE // MIB} MiB more of "
            "address space; raise the limit (ulimit -v; for systemd, LimitAS=)"
        ) from None


def _how_to_get_rocksdict(error: ImportError) -> str:
    """Return advice whose last line is a shell command."""
    has_wheel = sys.version_info < (3, 15) and not sysconfig.get_config_var("Py_GIL_DISABLED")
    if has_wheel and isinstance(error, ModuleNotFoundError) and find_spec("pip"):
        install = [sys.executable, "-m", "pip", "install", "rocksdict >= 0.3.29, < 0.4"]
        return f"Install it:\n  {shlex.join(install)}"
    # By its name alone, uv would look for paxoskv in a package index, where it is not published.
    source = _installed_from()
    where = "" if source else ", where CLONE is the path of a clone of paxoskv"
    # Without "+gil", uv may choose the free-threaded Python that is running now.
    run = ["uvx", "--python", "3.14+gil", "--from", source or "CLONE", "paxoskv", *sys.argv[1:]]
    return (
        f"Run this command on Python 3.14 with uv (`pip install uv`){where}:\n  {shlex.join(run)}"
    )


def _installed_from() -> str | None:
    """Return the directory or archive that paxoskv was installed from, if it still exists."""
    from importlib import metadata  # slow to import, and every command imports this module

    with suppress(ImportError, OSError, ValueError, KeyError):
        record = metadata.distribution("paxoskv").read_text("direct_url.json")
        url: str = json.loads(record or "{}")["url"]
        path = unquote(url.removeprefix("file://"))
        if url.startswith("file://") and Path(path).exists():
            return path
    return None


def raise_open_file_limit(most: int = MAX_CONNECTIONS) -> int:
    """Raise the open file limit for ``most`` connections, and return how many it allows."""
    needed = most + MAX_OPEN_TABLES + _OTHER_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        wanted = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        with suppress(ValueError, OSError):  # a system may allow less than its hard limit says
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
        if soft < needed:
            connections = max(most - (needed - soft), MIN_CONNECTIONS)
            click.echo(
                f"only {soft} files may be open at a time, too few for {most} "
                f"connections: it takes {connections}, and may run out of file descriptors; raise "
                f"the limit to {needed} (ulimit -n)",
                err=True,
            )
            return connections
    return most


@contextmanager
def receive_signals() -> Iterator[AsyncIterator[int]]:
    """Receive SIGTERM, SIGHUP and SIGINT in this block, and ignore them after it."""
    handled: list[int] = [signal.SIGTERM, signal.SIGHUP]
    # Scripts start background jobs with SIGINT ignored: there, Ctrl-C is meant for other commands.
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        handled.append(signal.SIGINT)
    for number in handled:
        # trio restores this handler at the end of the block: from then on, signals are ignored.
        signal.signal(number, signal.SIG_IGN)
    with trio.open_signal_receiver(*handled) as signals:
        yield signals
