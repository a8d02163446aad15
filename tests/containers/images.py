"""Base images made with debootstrap, so that the tests need no registry.

An image carries the wheels that paxoskv needs, and its pip looks nowhere else. The Docker engine
keeps it for the next run; `docker images paxoskv-stand-in` lists them.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from .tools import ROOT, attempt, require, run

SUITE, PYTHON = "bookworm", "python3.11"
UNNEEDED = "var/cache/apt", "var/lib/apt/lists", "usr/share/doc", "usr/share/locale"


def requirements() -> list[str]:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = settings["project"]
    tls = project["optional-dependencies"]["tls"]
    return [*settings["build-system"]["requires"], *project["dependencies"], *tls]


def stand_in(*packages: str) -> str:
    """Return the name of an image of Debian with Python and some more packages."""
    require("docker")
    if attempt("docker", "info").returncode:
        pytest.skip("no Docker engine answers")
    recipe = repr([packages, requirements()]).encode() + Path(__file__).read_bytes()
    name = f"paxoskv-stand-in:{hashlib.sha256(recipe).hexdigest()[:12]}"
    if attempt("docker", "image", "inspect", name).returncode:
        with TemporaryDirectory() as scratch:
            root, archive = Path(scratch, "root"), Path(scratch, "root.tar")
            _make_root(root, packages)
            run("tar", "--create", "--file", archive, "--directory", root, ".")
            run("docker", "import", archive, name)
    return name


def _make_root(root: Path, packages: tuple[str, ...]) -> None:
    # pip picks wheels for the Python that runs it.
    python = sys.executable if "python{}.{}".format(*sys.version_info) == PYTHON else PYTHON
    require("debootstrap", "unshare", python)
    if os.getuid():
        pytest.skip("debootstrap needs root")
    include = ",".join(["python3-venv", *packages])
    # In its own namespace, no mount is left in the directory, even if debootstrap is killed.
    run(
        "unshare",
        "--mount",
        "debootstrap",
        "--variant=minbase",
        f"--include={include}",
        SUITE,
        root,
    )
    for each in UNNEEDED:
        shutil.rmtree(root / each)
    (pip,) = root.glob("usr/share/python-wheels/pip-*.whl")
    download = "download", "--only-binary", ":all:", "--dest", root / "wheels"
    run(python, pip / "pip", *download, *requirements())
    (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
