"""The demo and the clients. CI runs this file, so it must stay cheap."""

from __future__ import annotations

from .shell import Shell
from .wine import CPYTHON, PROGRAMS


def test_the_demo_runs_without_rocksdict(windows: Shell) -> None:
    assert b"7 is chosen" in windows.run("paxoskv", "demo")
    assert not [*CPYTHON.glob("Lib/site-packages/rocksdict*")]


def test_all_commands_can_be_imported(windows: Shell) -> None:
    assert b"playground" in windows.run("paxoskv", "--help")


def test_the_clients_use_members_on_linux(windows: Shell) -> None:
    assert windows.run("python", PROGRAMS / "clients.py").split() == [b"trio", b"aio", b"sync"]
