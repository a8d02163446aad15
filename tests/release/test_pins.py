"""The tools of the checks have pinned versions, and the package's dependencies have none."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
EXTRAS = SETTINGS["project"]["optional-dependencies"]
LINES = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
PINS = [Requirement(line) for line in LINES if not line.startswith("#")]


def parsed(lists: Iterable[list[object]]) -> list[Requirement]:
    """Return the requirements in some lists, without the references to other groups or extras."""
    found = [Requirement(each) for items in lists for each in items if isinstance(each, str)]
    return [each for each in found if each.name != "paxoskv"]


def pins_of(needed: Requirement) -> list[Requirement]:
    return [each for each in PINS if each.name == canonicalize_name(needed.name)]


def test_a_pin_is_only_a_name_and_a_version() -> None:
    for line in LINES:
        assert re.fullmatch(r"#[^/]*|[a-z0-9-]+==[\w.]+( ; [^/]+)?", line)


@pytest.mark.parametrize("python", [f"3.{minor}" for minor in range(11, 16)])
def test_every_tool_has_one_pin_within_its_range(python: str) -> None:
    lists = [items for name, items in EXTRAS.items() if name != "tls"]
    lists += [*SETTINGS["dependency-groups"].values(), SETTINGS["build-system"]["requires"]]
    environment = {"python_version": python, "python_full_version": f"{python}.0"}

    def applies(each: Requirement) -> bool:
        return each.marker is None or each.marker.evaluate(environment)

    for tool in filter(applies, parsed(lists)):
        versions = [
            each.version for pin in filter(applies, pins_of(tool)) for each in pin.specifier
        ]
        assert len(versions) == 1, f"{tool.name} needs a pin: run `nox -s pins`"
        assert versions[0] in tool.specifier, f"the pin of {tool.name} is stale: run `nox -s pins`"


def test_no_dependency_is_pinned() -> None:
    for needed in parsed([SETTINGS["project"]["dependencies"], EXTRAS["tls"]]):
        assert not pins_of(needed)


def test_no_session_installs_without_the_pins() -> None:
    for node in ast.walk(ast.parse((ROOT / "noxfile.py").read_text(encoding="utf-8"))):
        if isinstance(node, ast.Call):
            code = ast.unparse(node)
            if re.match(r"session\.(install\(|run\w*\((\*install|.*'pip', 'install'))", code):
                assert "'--constraint', PINS" in code
            elif code.startswith("_install("):  # a tool that is named here would get no pin
                for each in node.args[1:]:
                    assert re.fullmatch(r"'\.(\[.*\])?'|\*lowest", ast.unparse(each)), code


@pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="an sdist has no CI")
@pytest.mark.parametrize("script", [".ci/run", ".ci/release", "tests/windows/wine.py"])
def test_no_script_installs_without_the_pins(script: str) -> None:
    code = (ROOT / script).read_text(encoding="utf-8")
    installs = re.findall(r"""\bpip["',\s]+install\b""", code)
    assert 0 < len(installs) == len(re.findall(r"--constraint\b", code))
