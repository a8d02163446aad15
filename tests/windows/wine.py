"""Builds a Windows CPython, keeps it between runs, and runs Wine for it."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE

ROOT = Path(__file__).parents[2]
PINS = ROOT / "constraints.txt"
PROGRAMS = Path(__file__).parent / "programs"
FOLDER = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "paxoskv-ci/windows")
CPYTHON = FOLDER / "cpython"

VERSION = "3.11"  # later ones call CopyFile2 and WMI, which fail in Wine 8
TOOLS = "wine", "wineserver", "micromamba", "uv", "ld"

ENVIRONMENT = {
    "PATH": os.environ["PATH"],
    "HOME": str(FOLDER),
    "LC_ALL": "C.UTF-8",
    "WINEPREFIX": str(FOLDER / "prefix"),
    "WINEPATH": f"Z:{CPYTHON};Z:{CPYTHON}/Library/bin",
    "WINEDEBUG": "-all",
    # No offers to download .NET or a browser, no menus, and no debugger that waits after a crash.
    "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=",
}


@contextmanager
def running_wine() -> Iterator[None]:
    """Build what is missing, and keep Wine's services running. No process outlives the block."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # otherwise, one run would end the processes of another
        try:
            _build()
            # The services inherit the pipes of the first program, so that must not be a test's.
            # If pytest is killed, this shell ends with its input, and the services follow.
            with subprocess.Popen(["wine", "cmd"], stdin=PIPE, stdout=PIPE, env=ENVIRONMENT) as cmd:
                assert cmd.stdout.readline(), "Wine does not start"
                yield
        finally:
            for option in "--kill", "--wait":  # these concern only our WINEPREFIX
                subprocess.run(["wineserver", option], env=ENVIRONMENT, check=False)


def _build() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    packages = [*project["dependencies"], *project["optional-dependencies"]["tls"]]
    packages += settings["dependency-groups"]["wine"]
    stamp, inputs = FOLDER / "inputs", f"{packages}\n{PINS.read_text()}{Path(__file__).read_text()}"
    if not stamp.exists() or stamp.read_text() != inputs:
        stamp.unlink(missing_ok=True)
        for folder in CPYTHON, ENVIRONMENT["WINEPREFIX"]:
            shutil.rmtree(folder, ignore_errors=True)
        _build_python(packages)
        _run("wine winecfg -v win10", env=ENVIRONMENT)  # the default is Windows 7
        _run("wineserver --wait", env=ENVIRONMENT)  # it saves the registry when it ends
        stamp.write_text(inputs)
    shutil.copy(PROGRAMS / "sitecustomize.py", CPYTHON / "Lib")


def _build_python(packages: list[str]) -> None:
    create = "micromamba create --quiet --yes --no-pyc --platform win-64 --channel conda-forge"
    _run(create, f"--prefix={CPYTHON}", f"python={VERSION}")
    for name in "lib", "bin":  # pip, laid out for Linux; Wine would confuse `lib` with `Lib`
        shutil.rmtree(CPYTHON / name, ignore_errors=True)
    # Modules in Rust, such as cbor2, need a library that Wine 8 lacks. This one only forwards.
    exports = CPYTHON / "random.def"
    exports.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    _run("ld -m i386pep --shared --entry 0 -o", CPYTHON / "bcryptprimitives.dll", exports)
    # Unlike pip, uv applies the markers of the target system.
    install = f"uv pip install --quiet --python-platform windows --python-version {VERSION}"
    where = f"--python={sys.executable}", f"--target={CPYTHON}/Lib/site-packages"
    _run(install, "--only-binary=:all:", "--constraint", PINS, *where, *packages)


def _run(command: str, *arguments: str | Path, env: dict[str, str] | None = None) -> None:
    subprocess.run([*command.split(), *arguments], stdin=DEVNULL, env=env, check=True)
