"""The commands of the pages on backups, disk space and the gateway work as printed, with TLS."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.tools.cli.documents import ROOT, blocks

from .machines import YOURS, Machines, powered
from .procedures import OBSTACLE, call, printed

pytestmark = pytest.mark.skipif(bool(OBSTACLE), reason=f"no namespaces: {OBSTACLE}")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """A new cluster that accepts the limited certificate ``backup``."""
    with powered(tmp_path) as machines:
        machines.run(YOURS, "paxoskv cert ./tls backup --read-all")
        machines.follow(re.sub(r"--from \S+", "", printed("docs/backup.md", "bootstrap --from")))
        yield machines


def follow(machines: Machines, page: str, containing: str) -> str:
    """Run a block with the admin's variables, which the pages assume."""
    variables = re.search(r"(?m)(^export .*\n)+", printed("docs/setup.md", "status --all"))[0]
    return machines.run(YOURS, variables + printed(page, containing))


def test_backups_and_exports(machines: Machines) -> None:
    page = "docs/backup.md"
    call(machines, "admin", "put app/port 1")
    nightly = printed(page, "--supersedes").replace("/etc/paxoskv", "$PWD/tls")
    assert "1 live key" in machines.run(YOURS, nightly)
    assert "a consistent snapshot" in follow(machines, page, "backup nightly")
    assert '"live":1' in follow(machines, page, "inspect nightly")
    call(machines, "admin", "delete app/port")
    assert '"created":1' in follow(machines, page, "--missing")


def test_compact_and_purge(machines: Machines) -> None:
    page = "docs/space.md"
    for command in "put search/a 1", "put search/a 2", "put jobs/a 1", "delete jobs/a":
        call(machines, "admin", command)
    follow(machines, page, "compact search/")
    assert len(call(machines, "admin", "history search/a").splitlines()) == 1
    assert "purged 1 deleted key" in follow(machines, page, "--enable")
    follow(machines, page, "delete --prefix")
    assert "search/a" not in call(machines, "admin", "export")


def test_a_gateway_with_https_and_a_token(machines: Machines, tmp_path: Path) -> None:
    with (tmp_path / "hosts").open("a") as hosts:
        hosts.write("127.0.0.1 gateway\n")
    certificates, check, token = blocks("docs/gateway.md", "sh")
    machines.run(YOURS, certificates)
    setup = (ROOT / "docs/setup.md").read_text().partition("gateway.env <<END")[2].split("END")[0]
    setup = setup.replace("/etc/paxoskv/https", "https/gateway").replace("/etc/paxoskv", "tls")
    variables = " ".join(re.findall("(?m)^PAXOSKV_.*", setup))
    (options,) = re.findall("(?m)^OPTIONS=(.*)", setup)
    machines.start(YOURS, f"export {variables}\npaxoskv gateway {options}")
    machines.run(YOURS, check + token)
    assert call(machines, "admin", "get --raw apps/web/color") == "green"
