"""File systems of a test's own, and an acceptor on one."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import trio

from bench.harness.cluster import Acceptor, free_addresses, start_acceptor
from paxoskv import KV, open_kv
from paxoskv.limits import MIB
from paxoskv.member.storage.creation import init_cluster

from .tools import Security, run

SIZE = 400 * MIB
"""The size of a volume. XFS needs at least 300 MiB."""

_BLOCK = 4096


class Volume:
    """A mounted file system: a tmpfs, or another kind in an image on a loop device."""

    def __init__(self, folder: Path, kind: str) -> None:
        self.path, self.image = folder / "volume", folder / "image"
        self.path.mkdir()
        if kind == "tmpfs":
            run("mount", "-t", "tmpfs", "-o", f"size={SIZE}", "tmpfs", self.path)
        else:
            self.image.touch()
            os.truncate(self.image, SIZE)
            run(f"mkfs.{kind}", "-q", self.image)
            self.mount()

    def mount(self) -> None:
        run("mount", "-o", "loop", self.image, self.path)

    def unmount(self) -> None:
        run("umount", self.path)

    def cut_power(self) -> None:
        """Mount what has reached the device by now. What is only in the page cache is lost."""
        snapshot = self.image.with_name("snapshot")
        run("cp", "--sparse=always", self.image, snapshot)
        self.unmount()
        snapshot.replace(self.image)
        self.mount()

    def fill(self, leave: int = 0) -> None:
        """Take all free space but so many bytes."""
        with (self.path / "filler").open("ab") as filler:
            # A running acceptor may take a block after the free space was measured. So the last
            # mebibyte is taken block by block.
            bulk = shutil.disk_usage(self.path).free - leave - MIB
            os.posix_fallocate(filler.fileno(), filler.tell(), max(bulk, _BLOCK))
            with suppress(OSError):  # if the acceptor has taken the very last block
                while shutil.disk_usage(self.path).free > leave:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), _BLOCK)

    def make_room(self) -> None:
        (self.path / "filler").unlink()


class Member:
    """The only acceptor of a cluster. Its directory was just copied to a volume, and not synced."""

    def __init__(self, volume: Volume, security: Security) -> None:
        (address,) = free_addresses(1)
        (made,) = init_cluster(volume.path.with_name("made"), [address])
        self.address = str(address)
        self.directory: Path = shutil.copytree(made, volume.path / "lib" / "paxoskv")
        self.acceptor: Acceptor | None = None
        self._security = security
        # Its log is written beside the directory that it is given, and must not be on the volume.
        self._link = volume.path.with_name("acceptor")
        self._link.symlink_to(self.directory)

    async def start(self, options: Sequence[str] = ("--keep=1", "--reserve=0")) -> Acceptor:
        """Start it. By default it has no reserve, so that writes can fill the volume."""
        self.acceptor = await start_acceptor(self._link, *options, *self._security.options())
        return self.acceptor

    def client(self) -> AbstractAsyncContextManager[KV]:
        return open_kv([self.address], ssl_context=self._security.context())

    def log(self) -> str:
        return self._link.with_suffix(".log").read_text()


@asynccontextmanager
async def member_on(
    kind: str, folder: Path, security: Security
) -> AsyncIterator[tuple[Member, Volume]]:
    """Yield an acceptor that is not started yet, and its new volume. Remove both afterwards."""
    volume = Volume(folder, kind)
    member = Member(volume, security)
    try:
        yield member, volume
    finally:
        if member.acceptor is not None:
            with trio.CancelScope(shield=True):
                await member.acceptor.kill()
        volume.unmount()
        volume.image.unlink(missing_ok=True)
