"""The runner of ``.ci/release``, with small steps in a repository of their own."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="it finds processes in /proc"),
]

SCRIPT = """
import os, pathlib, sys
from tests.release import attempt, command
from tests.release.steps import Kind, Step
os.cpu_count = lambda: 2
attempt.CLEAN_UP_SECONDS, attempt.LIMIT_SECONDS = 1, {limit}
steps = [Step(name, Kind[kind], f"echo {{name}} >>build/began; {{line}}", *uses)
         for name, kind, line, *uses in {steps}]
sys.exit(command.main(steps, pathlib.Path.cwd(), lambda _: None))
"""

# Unless `mended` exists, it ignores Ctrl-C and hangs, as does a server outside its process group.
HANGS = (
    "echo {seed} >>build/seeds; [ -e mended ] && exit; trap '' INT; "
    "setsid sleep 600 & echo $$ $! >build/new; mv build/new build/pids; wait"
)


class Clone:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.steps: list[tuple] = []
        self.started: list[subprocess.Popen[str]] = []
        subprocess.run(["git", "init", "--quiet", root], check=True)
        (root / ".gitignore").write_text("build/")

    def start(self, *arguments: str, limit: float = 600) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", SCRIPT.format(steps=self.steps, limit=limit), *arguments]
        env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        self.started.append(subprocess.Popen(command, cwd=self.root, env=env, **output))
        return self.started[-1]

    def finish(self, process: subprocess.Popen[str]) -> tuple[int, list[str]]:
        """Return the exit code, and the result of each step."""
        self.output, _ = process.communicate()
        return process.returncode, re.findall(r"(?m)^\w+ +(\w+(?: \w+)?) +\d+ s ", self.output)

    def run(self, *arguments: str) -> tuple[int, list[str]]:
        return self.finish(self.start(*arguments))

    def words(self, name: str) -> list[str]:
        path = self.root / "build" / name
        return path.read_text().split() if path.exists() else []

    def has_processes(self) -> bool:
        return any(Path(f"/proc/{pid}/cwd").exists() for pid in self.words("pids"))


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Clone]:
    clone = Clone(tmp_path)
    yield clone
    for process in clone.started:
        with process:
            process.terminate()


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_it_stops_after_a_failure_and_replays_that_seed_until_it_passes(clone: Clone) -> None:
    clone.steps = [
        ("seeded", "TIMED", "echo {seed} >>build/seeds; test -e mended"),
        ("next", "TIMED", "true", []),
        ("figures", "ALONE", "true", []),
    ]
    assert clone.run() == (1, ["FAILED", "not run", "not run"])
    assert clone.run("--keep-going", "--all", "figures") == (1, ["FAILED", "passed", "SKIPPED"])
    assert re.search(f"FAILED .* echo {clone.words('seeds')[0]} >>", clone.output)
    for name, result in ("attempt", "FAILED"), ("mended", "passed"), ("later", "passed"):
        (clone.root / name).touch()
        assert clone.run()[1][0] == result
    *replayed, fresh = clone.words("seeds")
    assert replayed == 4 * replayed[:1]
    assert fresh not in replayed
    assert " ".join(clone.words("began")) == "seeded seeded next seeded seeded seeded"


@pytest.mark.parametrize(
    ("arguments", "began"),
    [("", "a"), ("--soak", "b"), ("--all", "a b"), ("b", "b"), ("figures", "figures")],
)
def test_the_soak_and_the_figures_run_only_on_request(clone: Clone, arguments, began) -> None:
    clone.steps = [("a", "TIMED", ":"), ("b", "TIMED", ":", [], True), ("figures", "ALONE", ":")]
    assert clone.run(*arguments.split())[0] == 0
    assert clone.words("began") == began.split()


def test_each_step_has_its_own_cpu_time(clone: Clone) -> None:
    burn = f"{sys.executable} -c 'import time\nwhile time.process_time() < 1: pass'; touch build/a"
    wait = "until [ -e build/a ]; do sleep 1; done"
    clone.steps = [("burns", "TIMED", burn), ("waits", "COMPUTES", wait)]
    clone.run()
    assert re.findall(r"passed +\d+ s +(\d+) s", clone.output) == ["1", "0"]


def test_a_pass_holds_until_a_used_file_or_the_command_changes(clone: Clone) -> None:
    def is_repeated() -> bool:
        before = clone.words("began")
        assert clone.run() == (0, ["passed"])
        return clone.words("began") != before

    used = clone.root / "used"
    clone.steps = [("step", "TIMED", "true", ["*", "!u*", "use*"])]
    assert is_repeated()
    (clone.root / "unused").touch()
    assert not is_repeated()
    for change in used.touch, lambda: used.write_text("new"), lambda: used.rename(f"{used}2"):
        change()
        assert is_repeated()
    (clone.root / "used2").unlink()
    assert is_repeated()
    clone.steps = [("step", "TIMED", ":", clone.steps[0][3])]
    assert is_repeated()


def test_a_step_whose_files_change_meanwhile_has_not_passed(clone: Clone) -> None:
    clone.steps = [("step", "TIMED", "touch new"), ("figures", "ALONE", "true")]
    assert clone.run("step", "figures") == (1, ["outdated", "SKIPPED"])
    (clone.root / "new").unlink()
    assert clone.run("--list") == (0, ["outdated", "SKIPPED"])


def test_skipped_tests_are_listed_and_a_skipped_step_has_not_passed(clone: Clone) -> None:
    clone.steps = [
        ("some", "TIMED", "echo 'SKIPPED [2] a.py:1: no IPv6'; echo 1 passed, 2 skipped in 1s"),
        ("all", "TIMED", "echo '== 2 skipped, 5 deselected in 0.1s =='"),
        ("nox", "TIMED", "echo 'nox > Session tests-3.15 skipped: Python 3.15 not found.'"),
        ("bench", "TIMED", "echo 'etcd is skipped: apt-get install etcd-server'"),
    ]
    for _ in range(2):
        assert clone.run("--keep-going") == (1, ["passed", *3 * ["SKIPPED"]])
        assert re.search(r"some +passed +\d+ s +\d+ s +2  echo", clone.output)
        assert "skipped in some: [2] a.py:1: no IPv6" in clone.output
    assert clone.words("began") == ["some", *2 * ["all", "nox", "bench"]]


def test_steps_begin_in_order_the_cores_are_shared_and_the_figures_are_alone(clone: Clone) -> None:
    meet = "touch build/{0}; until [ -e build/a -a -e build/b -a -e build/c ]; do sleep .02; done"
    only_one = "mkdir build/timed && sleep .2 && rmdir build/timed"
    clone.steps = [
        ("figures", "ALONE", "test -e build/last"),
        ("a", "COMPUTES", meet.format("a") + "; test $(nice) = 19"),
        ("b", "COMPUTES", meet.format("b")),
        ("c", "TIMED", meet.format("c") + f"; {only_one}"),
        ("d", "TIMED", f"test -e build/c && {only_one} && sleep .2 && touch build/last"),
    ]
    assert clone.finish(clone.start("--all", "figures", limit=30)) == (0, 5 * ["passed"])


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP", "SIGKILL"])
def test_an_interrupted_run_leaves_no_process_and_continues(clone: Clone, name: str) -> None:
    clone.steps = [("done", "TIMED", ": {seed}", []), ("hangs", "TIMED", HANGS)]
    clone.steps.append(("later", "TIMED", "true"))
    process = clone.start()
    until(clone.has_processes)
    process.send_signal(signal.Signals[name])
    ended = clone.finish(process)
    if name != "SIGKILL":  # after that one, the next run cleans up
        assert ended == (1, ["passed", "interrupted", "not run"])
        until(lambda: not clone.has_processes())
    (clone.root / "mended").touch()
    assert clone.run() == (0, 3 * ["passed"])
    until(lambda: not clone.has_processes())
    assert clone.words("began") == ["done", "hangs", "hangs", "later"]
    assert len({*clone.words("seeds")}) == 1


def test_a_step_that_hangs_is_stopped_and_may_clean_up(clone: Clone) -> None:
    polite = "trap 'echo yes >build/clean; exit 0' INT; while :; do sleep .1; done"
    clone.steps = [("hangs", "TIMED", polite)]
    assert clone.finish(clone.start(limit=3)) == (1, ["TIMED OUT"])
    assert clone.words("clean") == ["yes"]


def test_a_second_run_is_refused_and_leaves_the_first_alone(clone: Clone) -> None:
    clone.steps = [("hangs", "TIMED", HANGS)]
    clone.start()
    until(clone.has_processes)
    assert clone.run() == (2, [])
    assert "already running" in clone.output
    assert clone.run("--list")[0] == 0
    assert clone.has_processes()


def test_only_the_named_steps_run(clone: Clone) -> None:
    clone.steps = [("one", "TIMED", "true"), ("two", "TIMED", "true")]
    assert clone.run("three") == (2, [])
    assert clone.run("two") == (0, ["not run", "passed"])
    assert "1 of 2 steps have passed" in clone.output
