"""Reads the table of ``--sites``, as a spreadsheet saves it."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, NoReturn
from unicodedata import normalize

REGIONS: Final = Path(__file__).with_name("regions.csv")
"""Round trips between real regions. The file names its source."""

MAX_BYTES: Final = 1 << 20
"""The largest file: enough for hundreds of sites."""

_NUMBER: Final = re.compile(r"(\d*[.,]?\d+(?:e[+-]?\d\d?)?) ?(?:ms)?", re.IGNORECASE)
_THOUSANDS: Final = re.compile(r"[1-9]([.,])\d{3}")
_GAPS: Final = frozenset({"", "-", "\N{EN DASH}", "\N{EM DASH}", "n/a"})
_SAVE_AS_UTF8: Final = 'save the table as CSV in UTF-8, which Excel calls "CSV UTF-8"'


class SitesError(Exception):
    """A file is no table of round trips. The message names the cell at fault, if there is one."""


class _Cell(NamedTuple):
    row: int
    column: int
    text: str

    def refuse(self, problem: str) -> NoReturn:
        letters, left = "", self.column
        while left:
            left, letter = divmod(left - 1, 26)
            letters = chr(ord("A") + letter) + letters
        raise SitesError(
            f"cell {letters}{self.row} (row {self.row}, column {self.column}) {problem}"
        )


def read(path: Path, warn: Callable[[str], object] = lambda _: None) -> dict[str, dict[str, float]]:
    """Return the round trips in ms, by the site of the row and that of the column.

    One direction stands for both, and a pair without a figure is left out. So is a 0 that only one
    direction has: tables are often padded with zeros. An empty diagonal is 0. A row with nothing
    beyond its first column is a title or a note.

    ``warn`` gets a message for each site that has only a row or only a column. Such a table is
    valid, but the name may be misspelled, or be that of a sum, such as "Total".

    Raises:
        SitesError, OSError: the file cannot be read, is not in UTF-8, or is ambiguous.
    """
    head, *body = _rows(path)
    columns = _by_name(head[1:])
    rows = _by_name([row[0] for row in body])
    marks = _decimal_marks([cell.text for row in body for cell in row[1:]])
    given = {
        (first.text, to): _milliseconds(cell, marks)
        for first, *cells in body
        for to, cell in zip(columns, cells, strict=True)
        if cell.text.casefold() not in _GAPS
    }
    sites = rows if rows.keys() >= columns.keys() else columns | rows
    for site in sites:
        if site not in columns:
            warn(f"{site!r} has a row but no column")
        elif site not in rows:
            warn(f"{site!r} has a column but no row")
    table = {site: {site: 0.0} for site in sites}
    for (one, other), figure in given.items():
        if figure or given.get((other, one)) == 0:
            table[one][other] = figure
            table[other].setdefault(one, figure)
    return table


def normalized(text: str) -> str:
    """Return a text with single spaces and composed accents: names that look equal must be so."""
    return normalize("NFC", " ".join(text.split()))


def _rows(path: Path) -> list[list[_Cell]]:
    """Return the rows of the table, with equally many cells, and without empty columns."""
    with path.open("rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise SitesError(f"the file has more than {MAX_BYTES:,} bytes")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise SitesError(f"the file is not in UTF-8; {_SAVE_AS_UTF8}") from None
    if "\0" in text:  # without a byte order mark, UTF-16 may be valid UTF-8
        raise SitesError(f"the file has null bytes, as text in UTF-16 does; {_SAVE_AS_UTF8}")
    try:
        readings = [
            [*csv.reader(io.StringIO(text, newline=""), delimiter=each, skipinitialspace=True)]
            for each in "\t;,"
        ]
    except csv.Error as error:
        raise SitesError(f"the file is not CSV: {error}") from None
    lines = max(readings, key=lambda rows: sum(_is_number(c) for row in rows for c in row[1:]))
    filled = {
        (row, column): normalized(cell)
        for row, line in enumerate(lines, 1)
        for column, cell in enumerate(line, 1)
        if cell.strip()
    }
    first = min((column for _, column in filled), default=1)
    rows = sorted({row for row, column in filled if column > first})
    if len(rows) < 2:
        raise SitesError("save the table as CSV, with the sites in its first row and column")
    named = [column for row, column in filled if row == rows[0] and column > first]
    for (row, column), cell in filled.items():
        if column > first and column not in named:
            _Cell(row, column, cell).refuse(
                f"has {cell!r}, but row {rows[0]} names no site above it"
            )
    return [[_Cell(r, c, filled.get((r, c), "")) for c in (first, *named)] for r in rows]


def _is_number(text: str) -> bool:
    return bool(_NUMBER.fullmatch(text.strip()))


def _by_name(cells: list[_Cell]) -> dict[str, _Cell]:
    found: dict[str, _Cell] = {}
    for cell in cells:
        if not (cell.text and cell.text.isprintable()):
            cell.refuse(f"needs the name of a site, not {cell.text!r}")
        if found.setdefault(cell.text, cell) is not cell:
            cell.refuse(f"names the site {cell.text!r} again")
    return found


def _decimal_marks(texts: list[str]) -> set[str]:
    """Return the marks that cannot separate thousands in a table with these cells."""
    numbers = [found[1] for text in texts if (found := _NUMBER.fullmatch(text))]
    clear = [each for each in numbers if not _THOUSANDS.match(each)]
    marks = {mark for mark in ".," if any(mark in each for each in clear)}
    # ping prints three decimals. As thousands, all of its figures would be too long for a duel.
    return marks if any(each.strip("0") for each in clear) else marks | {"."}


def _milliseconds(cell: _Cell, decimal_marks: set[str]) -> float:
    if not (number := _NUMBER.fullmatch(cell.text)):
        cell.refuse(f"needs a round trip in ms, such as 26 or 26.5, not {cell.text!r}")
    if (mark := _THOUSANDS.fullmatch(number[1])) and mark[1] not in decimal_marks:
        cell.refuse(f"has {cell.text!r}, which may mean thousands; give it fewer decimals, or none")
    return float(number[1].replace(",", "."))
