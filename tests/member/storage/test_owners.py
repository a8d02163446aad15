"""A denied access to a data directory names the owner of the file."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from paxoskv.errors import DirectoryError
from paxoskv.member.founding.volume import hold_volume
from tests.tools.cli.shell import command

pytestmark = pytest.mark.processes

NOBODY = 65534

UNPRIVILEGED = f"""
import os
from importlib import _bootstrap
from paxoskv.tools.cli import main

def load_as_root(*args, load=_bootstrap._find_and_load):
    before = os.geteuid()
    os.seteuid(0)
    try:
        return load(*args)
    finally:
        os.seteuid(before)

if os.geteuid() == 0:
    _bootstrap._find_and_load = load_as_root
    os.setresuid({NOBODY}, {NOBODY}, 0)
main()
"""
"""The command as a user who is not root. That user may be unable to read Python's own modules."""


@pytest.fixture
def made(engine: object) -> Iterator[Path]:
    """A data directory of that user. ``tmp_path`` is closed to others."""
    with tempfile.TemporaryDirectory() as folder:
        base = Path(folder)
        assert command("init", str(base / "made"), "127.0.0.1:1").code == 0
        if os.geteuid() == 0:
            for path in base, *base.rglob("*"):
                os.chown(path, NOBODY, NOBODY)
        yield base / "made/1"


@pytest.mark.parametrize(
    ("words", "pattern"),
    [
        ("serve {} --listen 127.0.0.1:0", "acceptor.toml"),
        ("serve {} --listen 127.0.0.1:0", "store/*"),
        ("start {} --address 127.0.0.1:1 --cluster 127.0.0.1:1 --listen 127.0.0.1:0", ".."),
        ("init {}/store/new 127.0.0.1:1", "store"),
    ],
)
def test_the_owner_is_named(made: Path, words: str, pattern: str) -> None:
    denied = [path.resolve() for path in made.glob(pattern)]
    for path in denied:
        if os.geteuid() == 0:
            os.chown(path, 0, 0)
        path.chmod(0)
    done = subprocess.run(
        [sys.executable, "-c", UNPRIVILEGED, *words.format(made).split()],
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert (done.returncode, done.stderr.count(" belongs to user ")) == (6, 1), done.stderr
    assert any(f"{path} belongs to user " in done.stderr for path in denied)
    assert f"{os.geteuid()}" in done.stderr.split(" belongs to user ")[1].split(",")[0]


@pytest.mark.parametrize("cause", ["mount", "immutable"])
def test_a_mode_that_is_not_the_cause_is_not_blamed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(os, "access", lambda _, mode: not mode & os.W_OK)
    if cause == "mount":  # no other owner could write there either
        monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
        monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    with (
        pytest.raises(DirectoryError, match=r"how it is mounted$") as caught,
        hold_volume(tmp_path),
    ):
        pass
    assert "belongs to" not in str(caught.value)
