"""How the SQLite store groups neighbouring rows into blocks, without I/O.

A checksum for each row would detect a changed row, but not a lost one (see :mod:`._sqlite`). So
each checksum covers a block, which has all rows in a range of names, and the ranges leave no gap.
An intact block then proves not only the content of a row, but also that a row does not exist.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

BLOCK_BYTES: Final = 1900
"""A larger block is split, unless it has a single row. Two of this size fit in an SQLite page."""

_ROW_BYTES: Final = 8  # what a row takes in a block, besides its name and its content

Content: TypeAlias = bytes | int
"""The content of a row, or its CRC-32 if the content is larger than a block. Such content is kept
apart, or each read or write of a neighbouring row would have to copy it."""


class RowBlock(NamedTuple):
    """All rows whose names are at least ``first`` and below ``end``. The last block has no end."""

    first: bytes
    end: bytes | None
    rows: dict[bytes, Content]

    def covers(self, name: bytes) -> bool:
        """Return whether a row with this name belongs in this block."""
        return self.first <= name and (self.end is None or name < self.end)

    def dump(self) -> bytes:
        """Encode the block as a :mod:`struct` format, a colon, and the packed fields.

        Encoding it as CBOR would take several times as long.
        """
        fields: list[Content] = [self.first, self.end or b""]
        for row in self.rows.items():
            fields += row
        layout = ">" + "".join(["I" if isinstance(f, int) else f"{len(f)}s" for f in fields])
        return b"%b:%b" % (layout.encode(), Struct(layout).pack(*fields))

    @classmethod
    def load(cls, data: bytes) -> RowBlock:
        """Decode the result of :meth:`dump`, which must be intact."""
        layout, _, packed = data.partition(b":")
        fields = iter(Struct(layout).unpack(packed))
        return cls(next(fields), next(fields) or None, dict(zip(fields, fields, strict=True)))

    def split(self) -> Iterator[RowBlock]:
        """Yield blocks of about equal size, with sorted rows, that replace this one."""
        rows = sorted(self.rows.items())
        sizes = [_ROW_BYTES + len(n) + (0 if isinstance(c, int) else len(c)) for n, c in rows]
        first, begin, size, total = self.first, 0, 0, sum(sizes)
        if total > BLOCK_BYTES:
            share = total / -(-total // BLOCK_BYTES)
            for at, more in enumerate(sizes):
                if size and (size >= share or size + more > BLOCK_BYTES):
                    name, _ = rows[at]
                    yield RowBlock(first, name, dict(rows[begin:at]))
                    first, begin, size = name, at, 0
                size += more
        yield RowBlock(first, self.end, dict(rows[begin:]))
