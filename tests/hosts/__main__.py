"""Run the tests of this folder in namespaces of their own. Arguments go to pytest."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from . import ISOLATED

UNSHARE = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")


def obstacle() -> str | None:
    """Return why the namespaces cannot be made here, or None."""
    if sys.platform != "linux":
        return "they need Linux"
    if missing := [tool for tool in ("unshare", "mount", "ip") if shutil.which(tool) is None]:
        return f"install {', '.join(missing)} (packages util-linux, mount and iproute2)"
    probe = subprocess.run([*UNSHARE, "ip", "link", "set", "lo", "up"], capture_output=True)
    if probe.returncode:
        said = probe.stderr.decode(errors="replace").strip()
        return f"they need root, with CAP_SYS_ADMIN and CAP_NET_ADMIN ({said})"
    return None


def main() -> None:
    if reason := obstacle():
        sys.exit(f"cannot run the tests in tests/hosts: {reason}")
    env = {name: val for name, val in os.environ.items() if not name.startswith("PAXOSKV_")}
    pytest = [sys.executable, "-m", "pytest", "-o", f"testpaths={Path(__file__).parent}"]
    # The shell stays as the first process, which must reap orphans.
    first = ["sh", "-c", 'ip link set lo up && "$@"; exit', "sh"]
    os.execvpe(UNSHARE[0], [*UNSHARE, *first, *pytest, *sys.argv[1:]], env | {ISOLATED: "1"})


if __name__ == "__main__":
    main()
