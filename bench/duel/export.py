"""The results of duels as JSON and CSV."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Sequence
from dataclasses import fields
from typing import Any, Final

from .results import Result

_UNSET: Final = {
    **dict.fromkeys(("far", "against", "seed")),
    **dict.fromkeys(("work_ms", "pause_ms", "jitter_ms"), 0),
    "repetitions": 1,
    "runs": (),
}
"""The fields that are left out while they have these values."""


def json_line(result: Result) -> str:
    """Return a result as one line of JSON."""
    return json.dumps(result, default=_fields)


def csv_text(results: Sequence[Result]) -> str:
    """Return a line for each result. Spaces separate the ``wins``; an undefined figure is empty."""
    rows = [_fields(each) | {"wins": " ".join(map(str, each.wins))} for each in results]
    text = io.StringIO()
    names = [name for name in rows[0] if name != "runs"]
    writer = csv.DictWriter(text, names, extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def _fields(result: Result) -> dict[str, Any]:
    values = {each.name: getattr(result, each.name) for each in fields(result)}
    return {name: value for name, value in values.items() if (name, value) not in _UNSET.items()}
