"""The simulated duel works, and every other benchmark refuses."""

from __future__ import annotations

import shutil

import pytest

from bench.__main__ import main

from .shell import Shell
from .wine import ROOT

pytestmark = pytest.mark.release

BENCH = "python", "-m", "bench"


@pytest.fixture(scope="module")
def clone(installed: Shell, tmp_path_factory: pytest.TempPathFactory) -> Shell:
    folder = tmp_path_factory.mktemp("clone")
    shutil.copytree(ROOT / "bench", folder / "bench", ignore=shutil.ignore_patterns("results"))
    return installed._replace(folder=folder)


@pytest.mark.parametrize("name", main.commands)
def test_a_command_has_help_and_refuses(clone: Shell, name: str) -> None:
    assert f"Usage: python -m bench {name}".encode() in clone.run(*BENCH, name, "--help")
    clone.refuses(*BENCH, name, code=1)


@pytest.mark.parametrize("option", ["--repetitions=2", "--sites=bench/duel/regions.csv"])
def test_a_simulated_duel_is_the_same_as_on_linux(clone: Shell, linux: Shell, option: str) -> None:
    def results(shell: Shell, name: str) -> list[bytes]:
        files = {"csv": f"{name}.csv", "plot": f"{name}.svg", "trace": f"{name}-trace.svg"}
        options = [f"--{kind}={file}" for kind, file in files.items()]
        options += "--proposers=3", "--round-trips=30", option
        lines = shell.run(*BENCH, "duel", "--simulate", *options).splitlines()
        return lines + [(shell.folder / each).read_bytes() for each in files.values()]

    assert results(clone, "windows") == results(linux._replace(folder=clone.folder), "linux")
