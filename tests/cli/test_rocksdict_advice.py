"""Where rocksdict is missing, a command that needs it names another that works."""

from __future__ import annotations

import json
import re
import shlex
import sys
import tomllib
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from paxoskv.cli import _process

from .shell import command

ROOT = Path(__file__).parents[2]

DEPENDENCIES = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]


def advice(
    monkeypatch: pytest.MonkeyPatch,
    *args: str,
    version: tuple[int, int] = (3, 15),
    free_threaded: bool = False,
    pip: bool = True,
    url: str | None = None,
) -> list[str]:
    """Run a command on a pretended installation, and return the command that it names."""
    record = json.dumps({"url": url}) if url else None
    python = SimpleNamespace(version_info=version, executable="/my python", argv=["paxoskv", *args])
    config = SimpleNamespace(get_config_var={"Py_GIL_DISABLED": free_threaded}.get)
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    monkeypatch.setattr(_process, "sys", python)
    monkeypatch.setattr(_process, "sysconfig", config)
    monkeypatch.setattr(_process, "find_spec", lambda _: pip)
    monkeypatch.setattr(
        metadata,
        "distribution",
        lambda _: SimpleNamespace(read_text={"direct_url.json": record}.get),
    )
    for module in ("_acceptor", "_dev"):
        monkeypatch.setattr(f"paxoskv.cli.{module}.defer_full_collections", lambda: None)
    done = command(*args)
    assert done.code == 6
    return shlex.split(done.error.splitlines()[-1])


@pytest.mark.parametrize("name", ["serve", "dev"])
@pytest.mark.parametrize(
    "python", [{}, {"version": (3, 14), "free_threaded": True}, {"version": (3, 14), "pip": False}]
)
def test_the_same_command_is_run_from_the_same_source_on_another_python(
    name: str, python: dict[str, object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (clone := tmp_path / "my clone").mkdir()
    assert advice(monkeypatch, name, str(clone), url=clone.as_uri(), **python) == [
        *("uvx", "--python", "3.14+gil", "--from", str(clone)),
        *("paxoskv", name, str(clone)),
    ]


@pytest.mark.parametrize("url", [None, "file:///no/such/clone", "https://example.org/paxoskv.git"])
def test_an_unknown_source_is_left_to_the_user(
    url: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert advice(monkeypatch, "dev", url=url)[3:] == ["--from", "CLONE", "paxoskv", "dev"]


def test_a_python_that_has_a_wheel_installs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    [needed] = [each.partition(";")[0] for each in DEPENDENCIES if each.startswith("rocksdict")]
    named = advice(monkeypatch, "dev", version=(3, 14))
    assert named == ["/my python", "-m", "pip", "install", needed]


def test_the_command_for_free_threaded_builds_installs_all_other_dependencies() -> None:
    [line] = re.findall(r"pip install --no-deps \. && (.*)", (ROOT / "docs/command.md").read_text())
    named = {re.split("[<>=]", each)[0] for each in shlex.split(line)[2:]}
    of_trio = {"sortedcontainers", "outcome", "idna"}
    assert named | of_trio == {each.split()[0] for each in DEPENDENCIES} - {"rocksdict"}
