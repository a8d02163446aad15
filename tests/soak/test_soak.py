"""The soak test keeps its time limit, and a failure can be repeated."""

from __future__ import annotations

import shlex
import time
from itertools import islice
from pathlib import Path

import pytest
import trio

from .jobs import jobs
from .run import repeat, soak


def test_a_seed_draws_the_same_jobs_again_and_each_round_has_new_ones() -> None:
    first, again, other = ([*islice(jobs(seed), 12)] for seed in (1, 1, 2))
    assert first == again != other
    assert len({*first}) == len(first)


@pytest.mark.processes
async def test_a_failure_is_shown_and_the_next_job_runs() -> None:
    bad, good = ("-c", "raise SystemExit('two ' + 'values')"), ("-c", "print('fine'.upper())")
    said: list[str] = []
    assert await soak([bad, good], 100, said.append) == ([good], [bad])
    assert "two values\n" in said
    assert "FINE" not in str(said)
    assert shlex.split(repeat(bad)) == ["python", *bad]


@pytest.mark.processes
async def test_at_the_limit_a_job_may_clean_up_and_does_not_count(
    tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    marker = tmp_path / "running"
    code = "import os, sys, time\ntry: open(sys.argv[1], 'w'); time.sleep(99)\n"
    code += "finally: os.remove(sys.argv[1])"

    async def run_out_of_time() -> None:
        await trio.to_thread.run_sync(wait_until_it_runs)
        mock_clock.jump(61)

    def wait_until_it_runs() -> None:
        while not marker.exists():
            time.sleep(0.01)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_out_of_time)
        assert await soak([("-c", code, str(marker))], 60, print) == ([], [])
    assert not marker.exists()


@pytest.mark.processes
def test_ctrl_c_ends_the_run_with_the_results_so_far() -> None:
    good = "-c", ""
    ctrl_c = "-c", "import os, time; time.sleep(0.5); os.kill(os.getppid(), 2); time.sleep(99)"
    assert trio.run(soak, [good, ctrl_c, good], 100, print) == ([good], [])
