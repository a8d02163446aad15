"""The table of features can be measured. Each measurement checks its own result."""

from __future__ import annotations

import pytest

from .results import bench

PYTHON = {"trio", "threads", "asyncio"}
ALL = PYTHON | {"command", "gateway"}


@pytest.mark.processes
def test_each_feature_is_measured_through_the_interfaces_that_have_it() -> None:
    done = bench("features", "--keys=40", "--values=small")
    assert done.exit_code == 0, done.exception
    lines = done.stdout.partition("\n\n")[0].splitlines()
    head, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    cells = {row[0]: dict(zip(head[4:], row[4:], strict=True)) for row in rows}
    assert {name: {each for each in row if row[each]} for name, row in cells.items()} == {
        **dict.fromkeys(["get", "put", "scan", "keys", "delete_prefix", "lock", "watch"], ALL),
        **dict.fromkeys(["get_many_prefix", "mirror", "claim"], PYTHON),
        "get_many": PYTHON | {"gateway"},
        "transact": ALL,
        **{name: {"command"} for name in ["export", "import", "backup"]},
        **dict.fromkeys(["watch_prefix", "watch_every"], PYTHON | {"command"}),
        "watch_prefix_every": PYTHON,
    }
    times = [time for row in cells.values() for cell in row.values() for time in cell.split(" + ")]
    assert "0" not in times, "a clock has missed the work"
