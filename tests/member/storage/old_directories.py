"""Opens the directories of earlier releases, also after a crash during their conversion."""

from __future__ import annotations

import os
import shutil
import sys
import tomllib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, TypeAlias

import pytest
import trio

from paxoskv._base.identity import Address, Identity, Member, parse_address
from paxoskv.limits import MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.server.server import Server
from paxoskv.member.storage import journal
from paxoskv.member.storage._upgrade import upgrade
from paxoskv.member.storage.disk import Disk
from paxoskv.member.storage.engines import open_store

Files: TypeAlias = dict[str, bytes]
"""The files of a data directory: their contents by their names."""


def identity_of(directory: Path) -> Identity:
    table = tomllib.loads((directory / "acceptor.toml").read_text())
    members = [
        Member(bytes.fromhex(each["id"]), parse_address(each["address"]))
        for each in table["members"]
    ]
    cluster, acceptor = bytes.fromhex(table["cluster"]), bytes.fromhex(table["acceptor"])
    return Identity(cluster, acceptor, tuple(members))


def large_journals(patch: pytest.MonkeyPatch) -> None:
    """Let journals be large enough to serve."""
    patch.setattr(journal, "JOURNAL_FILE_BYTES", 8 * MIB)
    patch.setattr(journal, "MAX_RECORD_BYTES", 2 * MIB)


@asynccontextmanager
async def served(directories: list[Path]) -> AsyncIterator[list[str]]:
    """Serve the data directories of a cluster at new addresses."""
    listeners = [await trio.open_tcp_listeners(0, host="127.0.0.1") for _ in directories]
    addresses = [Address(*each.socket.getsockname()) for (each,) in listeners]
    async with AsyncExitStack() as disks, trio.open_nursery() as nursery:
        for directory, listening in zip(directories, listeners, strict=True):
            identity = identity_of(directory)
            moved = zip(identity.members, addresses, strict=True)
            members = tuple(member._replace(address=address) for member, address in moved)
            identity = identity._replace(members=members)
            disk = disks.enter_context(closing(Disk(directory, identity)))
            await nursery.start(Server(Host(identity, disk)).serve, listening)
        yield [str(address) for address in addresses]
        nursery.cancel_scope.cancel()


def files_of(directory: Path) -> Files:
    """Return the files of a data directory, as its process would leave them if it died now."""
    while True:
        try:
            return {
                str(path.relative_to(directory)): path.read_bytes()
                for path in sorted(directory.rglob("*"))
                if path.is_file() and not path.name.startswith("LOG")
            }
        except FileNotFoundError:  # RocksDB removes files in the background
            continue


def put_back(files: Files, directory: Path) -> Path:
    """Make a data directory of these files, in place of what was there."""
    shutil.rmtree(directory, ignore_errors=True)
    for name, data in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return directory


@contextmanager
def after_each_call(then: Callable[[str], None]) -> Iterator[None]:
    """Call a function with the name of each function of the system or of RocksDB that has ended."""

    def profile(_: FrameType, event: str, function: Any) -> None:
        if event == "c_return":
            owner = getattr(function, "__self__", None)
            if owner is os.stat.__self__ or type(owner).__name__ == "Rdict":  # type: ignore[attr-defined]
                then(function.__name__)

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)


@contextmanager
def crash_states(directory: Path) -> Iterator[list[Files]]:
    """Collect each state in which a kill during the block could leave a directory."""
    left = [files_of(directory)]

    def look(_: str) -> None:
        files = files_of(directory)
        if files != left[-1]:
            left.append(files)

    with after_each_call(look):
        yield left


def upgrade_directory(directory: Path, identity: Identity) -> None:
    """Do only the upgrade, without the rest of a member's start."""
    with closing(open_store(directory / "store")) as database:
        upgrade(directory, database, identity)
