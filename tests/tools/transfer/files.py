"""Exports and imports through files in memory."""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

from paxoskv import KV
from paxoskv.member.backup.table import open_table
from paxoskv.tools.transfer.exporting import exporting
from paxoskv.tools.transfer.importing import Importer, KeyOutcome
from paxoskv.tools.transfer.reading import read_input


def lines(values: Mapping[str, Any]) -> bytes:
    """Return a file with these keys and JSON values."""
    return b"".join(
        json.dumps({"key": key, "val": val}).encode() + b"\n" for key, val in values.items()
    )


async def import_values(
    kv: KV, values: Mapping[str, Any], *, missing: bool = False
) -> Counter[KeyOutcome]:
    """Import these keys and JSON values, and return the outcomes."""
    importer = Importer(_ignore, missing=missing)
    with open_table() as table:
        read_input(io.BytesIO(lines(values)), "FILE", table, _ignore)
        await importer.run(kv._client, table)
    return importer.counts


async def export_lines(kv: KV, prefix: str) -> list[dict[str, Any]]:
    """Export a prefix, and return the parsed lines."""
    output = io.BytesIO()
    with exporting(output, _ignore) as exporter:
        async for entry in kv.scan(prefix):
            exporter.add(entry)
    return [json.loads(line) for line in output.getvalue().splitlines()]


def _ignore(_: str) -> None:
    pass
