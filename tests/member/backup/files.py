"""Backups in memory."""

from __future__ import annotations

import io
from typing import NamedTuple

from paxoskv import KV
from paxoskv.member.backup.file import (
    BackupEntry,
    BackupReader,
    BackupSummary,
    BackupWriter,
    Guarantee,
)
from paxoskv.member.backup.online import back_up

CLUSTER = b"c" * 16


class Contents(NamedTuple):
    """What a backup says: the highest version of each key with its encoded value, and a summary."""

    latest: dict[str, tuple[int, bytes | None]]
    summary: BackupSummary


def make(items: list[BackupEntry], token_base: int = 0, cluster: bytes = CLUSTER) -> bytes:
    """Return a backup with these entries."""
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.begin(cluster, token_base)
    for item in items:
        writer.add(*item)
    writer.finish(Guarantee.SNAPSHOT)
    return file.getvalue()


def read(data: bytes) -> Contents:
    """Read a backup."""
    reader = BackupReader(io.BytesIO(data), "FILE")
    latest: dict[str, tuple[int, bytes | None]] = {}
    for batch in reader.batches():
        for key, ver, value in batch:
            before, _ = latest.get(key, (-1, None))
            if ver > before:
                latest[key] = ver, value
    assert reader.summary is not None
    return Contents(latest, reader.summary)


class Recording(BackupWriter):
    """A writer to memory that also remembers which keys are uncertain."""

    def __init__(self) -> None:
        self.file = io.BytesIO()
        self.uncertain: list[str] = []
        super().__init__(self.file)

    def add_uncertain(self, key: str) -> None:
        self.uncertain.append(key)
        super().add_uncertain(key)

    async def back_up(self, kv: KV) -> Contents:
        """Make a backup with a client, and read it."""
        await back_up(kv._client, self)
        return read(self.file.getvalue())
