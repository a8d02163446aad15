"""The first steps of docs/setup.md, in containers that each run their own systemd."""

from __future__ import annotations

import re
from pathlib import Path

from .images import stand_in
from .tools import ROOT, attempt, block, private_network, run, until

MEMBERS = "kv-0", "kv-1", "kv-2"
CHECKOUT = "LICENSE", "README.md", "pyproject.toml", "paxoskv", "docs"

# systemd needs to write to the container's own control group, and the units' sandbox needs mounts.
OPTIONS = "--cap-add=SYS_ADMIN", "--cgroupns=private", "--tmpfs=/run", "--env=container=docker"
BOOT = """
for each in /sys/fs/cgroup /sys/fs/cgroup/systemd; do
    ! mountpoint -q $each || mount -o remount,bind,rw $each
done
exec /lib/systemd/systemd
"""


def shell(container: str, script: str) -> str:
    return run("docker", "exec", "--workdir=/checkout", container, "bash", "-ec", script)


def wait_for_boot(container: str) -> None:
    state = "docker", "exec", container, "systemctl", "is-system-running"
    until(lambda: attempt(*state).stdout.strip() in {"running", "degraded"}, "systemd has started")


def check_the_purge_timer(member: str) -> None:
    """Install the timer as its comment says, and let its service purge one key."""
    timer = (ROOT / "docs/deploy/paxoskv-purge.timer").read_text(encoding="utf-8")
    shell(member, "\n".join(re.findall("^#   (.*)", timer, re.MULTILINE)))
    shell(member, "set -a; . /etc/paxoskv/member.env; paxoskv put jobs/1 1; paxoskv delete jobs/1")
    shell(member, "systemctl start paxoskv-purge")
    log = "journalctl -u paxoskv-purge"
    until(lambda: "purged 1 deleted key" in shell(member, log), "the purge is logged")


def test_long_a_tls_cluster_with_a_gateway(tmp_path: Path) -> None:
    base = stand_in("systemd", "curl")
    mounts = [f"--volume={ROOT / each}:/checkout/{each}:ro" for each in CHECKOUT]
    with private_network() as network:

        def start(name: str, *more: str) -> str:
            names = f"--hostname={name}", f"--network-alias={name}", f"--label={network}"
            return run("docker", "run", "--detach", f"--network={network}", *names, *mounts, *more)

        def set_up(name: str, files: str, script: str) -> str:
            machine = start(name, *OPTIONS, *installed, base, "sh", "-ec", BOOT)
            wait_for_boot(machine)
            # It gets only the files that the page names, through a directory that all share.
            shell(admin, f"tar -cf /opt/{name}.tar tls/ca.pem {files}")
            shell(machine, f"tar -xf /opt/{name}.tar")
            shell(machine, "ln -s /opt/paxoskv/bin/paxoskv /usr/local/bin")
            shell(machine, script)
            return machine

        installed = [f"--volume={tmp_path}:/opt"]  # one installation serves all machines
        tmp_path.chmod(0o755)
        admin = start("admin", *installed, base, "sleep", "infinity")
        shell(admin, block("setup.md", "python3 -m venv"))
        shell(admin, block("setup.md", "cert ./https"))
        script = block("setup.md", "NAME=kv-0")
        members = [
            set_up(
                each, f"tls/client-ca.pem tls/{each}.*", script.replace("NAME=kv-0", f"NAME={each}")
            )
            for each in MEMBERS
        ]
        files = "tls/gateway.* https/gateway.*"
        gateway = set_up("gateway", files, block("setup.md", "gateway.env"))
        use = block("setup.md", "paxoskv token add")
        assert shell(admin, use).endswith("truegreen")
        check_the_purge_timer(members[2])

        ready = "curl -sf --retry 240 --retry-delay 1 --retry-all-errors 127.0.0.1:9331/readyz"
        shell(members[0], "systemctl stop paxoskv; find /var/lib/paxoskv -mindepth 1 -delete")
        run("docker", "restart", "--time=0", members[0])  # the unit starts at boot
        shell(members[0], ready)
        shell(members[1], "systemctl stop paxoskv")
        shell(members[2], "systemctl reload paxoskv")
        shell(gateway, "systemctl reload paxoskv-gateway")
        assert shell(admin, use.replace("app --", "again --").replace("green", "blue")).endswith(
            "trueblue"
        )
        for machine, unit in ((members[2], "paxoskv"), (gateway, "paxoskv-gateway")):
            assert shell(machine, f"systemctl show --value -p NRestarts {unit}") == "0"
