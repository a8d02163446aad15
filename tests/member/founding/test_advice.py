"""Whenever `paxoskv start` refuses or waits, its advice leads to three healthy members. With TLS.

Each test quotes the advice, and then follows it. Most share one cluster, because that is cheaper.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import tomllib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from bench.harness.cluster import free_addresses
from paxoskv._base.identity import Member, new_id, parse_address
from paxoskv.member.founding.volume import hold_volume
from paxoskv.member.storage.directory import MEMORY_MARK
from paxoskv.wire.founding import Founding
from tests.conftest import needs_rocksdict
from tests.support.waiting import until
from tests.tiers import sample
from tests.tools.cli.shell import command

from .site import DEADLINE, Node, Site, founded

pytestmark = pytest.mark.processes

REPLACE = "empty its directory, but only when all other members are ready, and run `paxoskv start`"
MOVE_ASIDE = "do not wait: empty it by moving its contents aside"
START_OVER = "may be emptied. Empty it, and run `paxoskv start` again"


def says(node: Node, pattern: str) -> re.Match[str]:
    until(lambda: re.search(pattern, node.log) or node.process.poll() is not None, 0.1)
    found = re.search(pattern, node.log)
    assert found, node.log
    return found


def refusal(node: Node, *options: str, code: int = 6, **variables: str) -> str:
    """Start a node that must exit, and return its last line."""
    node.start(*options, **variables)
    assert node.process.wait(DEADLINE) == code, node.log
    assert ("members are ready" in node.log) == (MOVE_ASIDE in node.log)
    return node.log.splitlines()[-1]


def acceptor_in(directory: Path) -> str:
    return tomllib.loads((directory / "acceptor.toml").read_text())["acceptor"]


def until_ready(nodes: Iterable[Node]) -> None:
    for node in nodes:
        until(node.is_ready, 0.1)


def empty_and_start(site: Site, node: Node) -> None:
    until_ready(each for each in site.nodes if each is not node)
    node.wipe()
    node.start()


def assert_healthy(site: Site) -> None:
    until_ready(site.nodes)
    assert site.members() == {node.address: acceptor_in(node.volume) for node in site.nodes}
    assert site.run("get", "k").json[0]["val"] == 1


def leave_record(*nodes: Node) -> None:
    """Leave the volumes as a `bootstrap` does that is interrupted after its first offer."""
    members = tuple(Member(new_id(), parse_address(node.address)) for node in nodes)
    record = Founding(new_id(), members, 2**50, b"", 0)
    for node, member in zip(nodes, members, strict=True):
        with hold_volume(node.volume) as volume:
            volume.promise(member.id, record if node is nodes[0] else None)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster that was made on the advice of blank members, after an interrupted bootstrap."""
    with closing(Site(tmp_path_factory.mktemp("site"))) as site:
        leave_record(*site.nodes)
        site.start(*site.nodes)
        says(site.nodes[0], "`paxoskv bootstrap` to finish; if that was interrupted, run it again")
        says(site.nodes[1], "or for `paxoskv bootstrap`")
        assert site.run("bootstrap").code == 0
        until_ready(site.nodes)
        assert site.run("put", "k", "1").code == 0
        assert_healthy(site)
        yield site


@pytest.fixture
def node(site: Site) -> Node:
    """A member that is stopped."""
    site.nodes[2].kill()
    return site.nodes[2]


# --- the member keeps its directory ----------------------------------------------------------


def test_wrong_options(site: Site, node: Node) -> None:
    port = parse_address(node.address).port
    assert "give the address of the machine, and use `start --listen" in refusal(
        node, f"--address=0.0.0.0:{port}", code=2
    )
    assert refusal(node, "--address", site.nodes[0].address).endswith(
        "check --address, and the volume"
    )
    node.start("--cluster", node.address)
    options = says(node, r"leads to no other member.* Start it with (--cluster \S+)\n")[1].split()
    node.kill()
    node.start(*options)
    assert_healthy(site)
    assert "--cluster" not in node.log


@pytest.mark.slow
def test_the_directory_or_the_port_is_in_use(site: Site, node: Node) -> None:
    with hold_volume(node.volume):
        assert "stop that one first" in refusal(node)
    with socket.create_server(parse_address(node.address)):
        assert "stop what has it" in refusal(node)
    node.start()
    assert_healthy(site)


def test_a_slip_in_editing(site: Site, node: Node) -> None:
    file = node.volume / "acceptor.toml"
    file.write_text(file.read_text().replace("format = ", "format\N{NO-BREAK SPACE}= "))
    number = int(re.search(r"line (\d+).*correct that line", refusal(node))[1])
    lines = file.read_text().splitlines(keepends=True)
    lines[number - 1] = lines[number - 1].replace("\N{NO-BREAK SPACE}", " ")
    file.write_text("".join(lines))
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_settings_that_were_changed(site: Site, node: Node) -> None:
    node.start(PAXOSKV_KEY="")
    says(node, "all three, or none")
    node.kill()
    file = node.volume / "acceptor.toml"
    text = re.sub(r"token_base = \d+", "token_base = 7", file.read_text())
    file.write_text(f"keep = 3\n{text}")
    assert "line 1: there is no setting keep; take it out" in refusal(node)
    file.write_text(text)
    line = re.search("must have the line (.*)", refusal(node))[1]
    file.write_text(text.replace("token_base = 7", line))
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_the_wrong_level_and_the_wrong_store(site: Site, node: Node, tmp_path: Path) -> None:
    assert command("init", str(tmp_path / "other"), node.address).code == 0
    saved = node.volume.rename(tmp_path / "saved")
    node.volume.mkdir()
    inner = saved.rename(node.volume / "1")
    own_store = (inner / "store").rename(tmp_path / "store")
    (tmp_path / "other/1/store").rename(inner / "store")
    node.volume = Path(re.search(r"start (\S+), or another directory in it", refusal(node))[1])
    assert "put back the one that was here" in refusal(node)
    shutil.rmtree(inner / "store")
    own_store.rename(inner / "store")
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_files_are_copied_in_while_no_acceptor_answers(site: Site, node: Node, tmp_path) -> None:
    saved = node.volume.rename(tmp_path / "saved")
    node.start("--cluster", node.address)
    says(node, "If the cluster exists already, check these addresses")
    for entry in [*saved.iterdir()]:
        entry.rename(node.volume / entry.name)
    says(node, "restart this member once they have all been copied")
    node.kill()
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_the_format_of_another_release(site: Site, node: Node, tmp_path: Path) -> None:
    """A release that reads only other formats stands in for an older one."""
    (tmp_path / "sitecustomize.py").write_text(
        "from paxoskv.member.storage import identity_file\n"
        "identity_file.FORMAT = identity_file.SQLITE_FORMAT = 0\n"
    )
    assert refusal(node, PYTHONPATH=str(tmp_path)).endswith("run the release that made it")
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_bad_certificates(site: Site, node: Node) -> None:
    folder = Path(site.environment["PAXOSKV_CA"]).parent
    assert command("cert", str(folder), "kv.example").code == 0
    cert, key = f"--cert={folder}/kv.example.pem", f"--key={folder}/kv.example.key"
    assert "no certificate and its key" in refusal(node, cert, code=2)
    assert "issue one with that address" in refusal(node, cert, key, code=2)
    assert command("cert", str(folder), "127.0.0.1").code == 0
    node.start()
    assert_healthy(site)


# --- the member is replaced ------------------------------------------------------------------


def damage_promise(volume: Path) -> None:
    shutil.rmtree(volume)
    (volume / "founding").mkdir(parents=True)
    (volume / "founding/promise").write_text("damaged")


HARM: dict[str, tuple[Callable[[Path], object], str]] = {
    "no store": (lambda path: shutil.rmtree(path / "store"), REPLACE),
    "no journal": (lambda path: (path / "journal-1").unlink(), REPLACE),
    "damaged journal": (lambda path: (path / "journal-1").write_text("damaged"), REPLACE),
    "damaged identity": (lambda path: (path / "acceptor.toml").write_text(""), REPLACE),
    "old copy": (lambda path: (path / "refused").touch(), REPLACE),
    "served from memory": (lambda path: (path / MEMORY_MARK).touch(), REPLACE),
    "other files": (lambda path: (path / "acceptor.toml").unlink(), "empty it.*members are ready"),
    "damaged promise": (damage_promise, r"never served: empty \S+, and start it again"),
}


@pytest.mark.parametrize("harm", sample(HARM, ["old copy"]))
def test_a_directory_that_cannot_serve(site: Site, node: Node, harm: str) -> None:
    do, advice = HARM[harm]
    do(node.volume)
    assert re.search(advice, refusal(node))
    empty_and_start(site, node)
    assert_healthy(site)


@pytest.mark.slow
def test_two_damaged_members_do_not_wait_for_each_other(tmp_path: Path) -> None:
    with founded(tmp_path, 5) as site:
        for node in site.nodes[:2]:
            node.kill()
            (node.volume / "journal-1").unlink()
            assert MOVE_ASIDE in refusal(node)
        assert sum(each["ready"] for each in site.run("status").json) <= 3
        for node in site.nodes[:2]:
            node.volume.rename(node.volume.with_suffix(".aside"))
            node.start()
        assert_healthy(site)


@pytest.mark.slow
def test_an_unwritable_directory(site: Site, node: Node, monkeypatch) -> None:
    if os.geteuid() == 0:
        if not shutil.which("setpriv"):
            pytest.skip("without setpriv, root may write anywhere")
        drop = "--bounding-set=-dac_override", "--inh-caps=-dac_override"
        monkeypatch.setattr(node, "program", ["setpriv", *drop, *node.program])
    node.wipe()
    node.volume.chmod(0o500)
    assert refusal(node).endswith("check its owner, and how it is mounted")
    node.volume.chmod(0o700)
    node.start()
    assert_healthy(site)


@pytest.mark.slow
@needs_rocksdict
def test_a_missing_engine(site: Site, node: Node, tmp_path: Path) -> None:
    (tmp_path / "rocksdict.py").write_text("raise ModuleNotFoundError('no rocksdict')")
    without = {"PYTHONPATH": str(tmp_path), "PAXOSKV_ENGINE": ""}
    node.wipe()
    advice = "install the package rocksdict"
    assert advice in refusal(node, **without | {"PAXOSKV_ENGINE": "rocksdb"})
    node.start(PAXOSKV_ENGINE="rocksdb")
    assert_healthy(site)
    node.kill()
    assert re.search(
        f"{advice}.* Or, .*`paxoskv start`.* empty directory", refusal(node, **without)
    )
    node.wipe()
    node.start(**without)
    assert_healthy(site)


def test_a_volume_that_was_not_mounted_once(site: Site, node: Node, tmp_path: Path) -> None:
    unmounted = node.volume.rename(tmp_path / "unmounted")
    node.start()
    assert_healthy(site)
    node.kill()
    assert "empt" not in refusal(node, "--address", site.nodes[0].address)
    successor = acceptor_in(node.volume)
    shutil.rmtree(node.volume)
    unmounted.rename(node.volume)
    assert re.search(f"replaced by acceptor {successor}.*{REPLACE}", refusal(node))
    empty_and_start(site, node)
    assert_healthy(site)


def test_a_removed_member(site: Site, node: Node) -> None:
    assert site.run("members", "--remove", node.address).code == 0
    advice = re.search("empty its directory.*`paxoskv start`, and `paxoskv (.*)`", refusal(node))
    empty_and_start(site, node)
    says(node, f"it waits for `paxoskv {advice[1]}`")
    assert site.run(*advice[1].split()).code == 0
    assert_healthy(site)


def test_r10_a_volume_from_another_bootstrap(site: Site, node: Node) -> None:
    node.wipe()
    leave_record(node)
    node.start()
    says(node, "to join that one, empty the volume and start again")
    empty_and_start(site, node)
    assert_healthy(site)


def test_a_corrected_address(site: Site, node: Node) -> None:
    node.wipe()
    node.start("--address", str(*free_addresses(1)))
    says(node, "does not list")
    node.kill()
    assert START_OVER in refusal(node)
    empty_and_start(site, node)
    assert_healthy(site)


def test_a_corrected_cluster(site: Site, node: Node, paxoskv_cluster) -> None:
    node.wipe()
    node.start(
        "--cluster", paxoskv_cluster.addresses[0], PAXOSKV_CA="", PAXOSKV_CERT="", PAXOSKV_KEY=""
    )
    says(node, "does not list")
    node.kill()
    assert START_OVER in refusal(node)
    assert "does not list" not in node.log
    empty_and_start(site, node)
    assert_healthy(site)


@pytest.mark.slow
def test_no_quorum_and_then_a_wrong_port(site: Site, node: Node) -> None:
    site.nodes[0].kill()
    node.wipe()
    node.start("--listen", "127.0.0.1:0")
    says(node, "Start the other members")
    site.nodes[0].start()
    says(node, "Check --address and --listen")
    node.kill()
    node.start()
    assert_healthy(site)


@pytest.mark.slow
def test_a_lost_majority(site: Site, node: Node, tmp_path: Path) -> None:
    survivor, second, _ = site.nodes
    second.wipe()
    node.wipe()
    node.start()
    advice = says(node, "stop all members, .*`paxoskv (.*)`, .*new directories.*`paxoskv (.*)`")
    for each in site.nodes:
        each.kill()
    names = {"FILE": str(tmp_path / "backup"), "DIRECTORY": str(survivor.volume)}
    save, restore = ([names.get(word, word) for word in each.split()] for each in advice.groups())
    assert command(*save).code == 6  # it writes the file, but one directory is no majority
    survivor.volume.rename(tmp_path / "old")
    site.start(*site.nodes)
    assert site.run(*restore).code == 0
    assert_healthy(site)
