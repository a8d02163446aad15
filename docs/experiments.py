"""Run the simulated duels of the manual and the README, and renew their outputs and pictures.

Run ``python -m docs.experiments`` after a change to the client, and then read the pages: their
answers are written by hand. A test fails if an output is outdated.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

DOCS: Final = Path(__file__).resolve().parent
PAGE: Final = DOCS / "duel.md"
PAGES: Final = PAGE, DOCS / "regions.md", DOCS.parent / "README.md"

OUTPUT: Final = re.compile(
    r"```sh\n(?P<command>[^`]*)```\n\n<!-- output -->\n\n(?P<output>.*?)\n<!-- end of output -->",
    re.DOTALL,
)
"""A command, and the table that it prints. The table's first line says which columns to keep."""

PICTURE: Final = re.compile(
    r"```sh\n(?P<command>[^`]*--simulate[^`]*)```\n\n!\[[^]]*]\((?P<file>[^)]*\.svg)\)"
)
"""A simulated duel, and the plot that it draws. The file is relative to the page."""


def run(command: str, plot: Path | None = None) -> str:
    """Run a command beside ``bench/`` and ``mine.py``. Return its output, and copy its plot."""
    _, *arguments = shlex.split(command.replace("\\\n", ""))
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    with TemporaryDirectory() as scratch:
        Path(scratch, "mine.py").write_text(code, encoding="utf-8")
        Path(scratch, "bench").symlink_to(DOCS.parent / "bench")
        output = subprocess.check_output(  # noqa: S603 - a command of the manual
            [sys.executable, *arguments, "--plot=plot.svg"],
            cwd=scratch,
            env={**os.environ, "PYTHONPATH": str(DOCS.parent)},
            text=True,
        )
        if plot is not None:
            shutil.copyfile(Path(scratch, "plot.svg"), plot)
    return output


def excerpt(output: str, like: str) -> str:
    """Return the table in an output, with only the columns that another table has.

    Rows that are equal in those columns appear once.
    """
    headings = [each.strip() for each in like.splitlines()[0].split("|")[1:-1]]
    rows = [line.split("|")[1:-1] for line in output.splitlines() if line.startswith("|")]
    kept = [[each.strip() for each in rows[0]].index(heading) for heading in headings]
    lines = [f"|{'|'.join(cells[index] for index in kept)}|\n" for cells in rows]
    return "".join(dict.fromkeys(lines))


def main() -> None:
    """Renew the outputs, and then the pictures, which take longer."""

    def renewed(found: re.Match[str]) -> str:
        before = found.string[found.start() : found.start("output")]
        table = excerpt(run(found["command"]), found["output"])
        return f"{before}{table}\n<!-- end of output -->"

    for path in PAGES:
        page = OUTPUT.sub(renewed, path.read_text(encoding="utf-8"))
        path.write_text(page, encoding="utf-8")
        for found in PICTURE.finditer(page):
            run(found["command"], path.parent / found["file"])


if __name__ == "__main__":
    main()
