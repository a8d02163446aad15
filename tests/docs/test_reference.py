"""The reference of commands, variables and limits agrees with the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import paxoskv
from docs.generate import COMMAND, DOCS, PAGES, updated
from paxoskv.tools.cli import _exits, cli, load_commands

load_commands()


def read(page: str) -> str:
    return (DOCS / page).read_text(encoding="utf-8")


@pytest.mark.parametrize("page", PAGES)
def test_a_generated_page_is_up_to_date(page: str) -> None:
    assert read(page) == updated(page), f"docs/{page} is stale: run `{COMMAND}`"


def test_every_command_is_listed_with_all_its_options() -> None:
    sections = dict(re.findall(r"^##+ (.*)\n((?:(?!#).*\n)*)", read("commands.md"), re.MULTILINE))
    rows = {name: {*re.findall(r"(?m)^\| `([\w-]+)", text)} for name, text in sections.items()}
    no_clients = re.findall(r"`(\w+)`", sections["Client options"].partition(".")[0])
    commands = dict(cli.commands)
    commands |= {f"token {name}": each for name, each in commands.pop("token").commands.items()}
    for name, command in commands.items():
        usage = sections[name].split("```")[1]
        listed = rows[name] | {*re.findall(r"\[(--[\w-]+)", usage)}
        if name not in no_clients:
            listed |= rows["Client options"]
        options = {each for param in command.params for each in param.opts if each[0] == "-"}
        assert listed == options, name


def test_every_variable_in_the_source_is_listed() -> None:
    files = Path(paxoskv.__file__).parent.rglob("*.py")
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    used = {*re.findall(r'"(_?PAXOSKV_\w+)"', source)}
    used |= {*re.findall(r'env(?:iron(?:\.\w+)?)?[(\[]\s*"(\w+)"', source)}
    assert {"PAXOSKV_ENGINE", "NOTIFY_SOCKET"} <= used
    pages = "commands.md", "connecting.md", "shell.md"
    listed = re.findall(r"`(\w+)`", "".join(map(read, pages)))
    assert used - {*listed} == set()


def test_the_api_reference_shows_the_same_limits_as_the_manual() -> None:
    shown = re.findall(r"autodata:: (\w+)", read("api/limits.rst").partition(":no-members:")[2])
    assert shown == re.findall(r"\| `(\w+)` \|", read("limits.md"))


def test_every_exit_code_is_listed() -> None:
    codes = {str(code) for name, code in vars(_exits).items() if name.startswith("EXIT_")}
    listed = re.findall(r"^\| (\d+) \|", read("commands.md"), re.MULTILINE)
    assert {*listed} == codes | {"0", "2", "143"}
