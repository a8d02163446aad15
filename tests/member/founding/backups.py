"""A backup to found a cluster from."""

from __future__ import annotations

from io import BytesIO

from paxoskv.member.backup.file import BackupWriter, Guarantee
from paxoskv.values import encode_value


def backup_of(value: object) -> bytes:
    file = BytesIO()
    writer = BackupWriter(file)
    writer.begin(bytes(16), 0)
    writer.add("key", 3, encode_value(value))
    writer.finish(Guarantee.SNAPSHOT)
    return file.getvalue()
