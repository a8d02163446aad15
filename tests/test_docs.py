"""What the documents say about the code: the floors of the package, and examples that run."""

from __future__ import annotations

import ast
import itertools
import math
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

import paxoskv

ROOT = Path(__file__).parents[1]
PACKAGE = Path(paxoskv.__file__).parent

FLOORS = (
    {"_version", "entry", "errors", "limits", "tasks"},
    {"arguments", "identity", "leases", "strictcbor"},
    {"values"},
    {"paxos"},
    {"wire"},
    {"storage"},
    {"client"},
    {"acceptor", "members"},
    {"_watch", "backup", "locks", "monitoring"},
    {"byhand", "kv", "local", "status"},
    {"_forks", "_green"},
    {"_portal"},
    {"_proxies"},
    {"_blocks"},
    {"aio", "sync"},
    {"pytest_plugin", "tooz"},
    {"cli"},
    {"__init__", "_start"},
    {"__main__"},
)
"""The rooms, from the ground floor up. A room is a folder, or a module beside the folders.

It imports only from the floors below it. Imports that only type checkers make do not count."""


class Imports(ast.NodeVisitor):
    """Finds what a module imports from this package when it runs."""

    def __init__(self, module: tuple[str, ...]) -> None:
        self.found: set[tuple[str, ...]] = set()
        self._module = module

    def visit_If(self, node: ast.If) -> None:
        if ast.unparse(node.test) != "TYPE_CHECKING":
            self.generic_visit(node)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        if node.level:
            folder = self._module[: len(self._module) - node.level]
            names = [node.module] if node.module else [alias.name for alias in node.names]
            self.found |= {(*folder, *name.split(".")) for name in names}


def imports() -> dict[tuple[str, ...], set[tuple[str, ...]]]:
    """Return for each module of the package which others it imports."""
    found = {}
    for file in PACKAGE.rglob("*.py"):
        module = file.relative_to(PACKAGE).with_suffix("").parts
        visitor = Imports(module)
        visitor.visit(ast.parse(file.read_text(encoding="utf-8")))
        found[module] = visitor.found
    return found


def test_a_room_imports_only_from_the_floors_below() -> None:
    floor = {room: number for number, rooms in enumerate(FLOORS) for room in rooms}
    found = {(each[0], other[0]) for each, others in imports().items() for other in others}
    assert ("kv", "client") in found
    assert not [
        (room, other) for room, other in found if room != other and floor[room] <= floor[other]
    ]


def test_imports_make_no_circle() -> None:
    left = imports()
    while ready := [each for each, others in left.items() if not others & left.keys()]:
        for each in ready:
            del left[each]
    assert not left


def test_a_private_module_is_used_by_its_folder_alone() -> None:
    for module, others in imports().items():
        for other in others:
            assert not other[-1].startswith("_") or other[:-1] == module[: len(other) - 1]


def examples() -> Iterator[tuple[str, str]]:
    """Yield the Python examples in the documents, each with a name for the test."""
    for file in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))):
        if file.name == "applications.md":  # tests/applications runs those
            continue
        text = file.read_text(encoding="utf-8")
        for number, block in enumerate(
            re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
        ):
            yield f"{file.name}-{number}", block


EXAMPLES = dict(examples())

AROUND = """
import paxoskv, trio
async def example():
    async with paxoskv.open_local_cluster(3) as cluster:
        addresses = cluster.addresses
        {}
trio.run(example)
"""


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_runs(name: str) -> None:
    code = EXAMPLES[name]
    if "trio.run" not in code and re.search("^async with", code, re.MULTILINE):
        # It is a part of a program. Replace its addresses with those of a running cluster.
        code = re.sub(r"open_kv\(\[.*?\]", "open_kv(addresses", code)
        code = AROUND.format(code.replace("\n", "\n        "))
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr


def test_one_import_is_enough() -> None:
    names = "limits.MAX_VALUE_BYTES", "errors.Unavailable", "leases.now", "locks.Held", "kv.KV"
    code = "import paxoskv; " + ", ".join(f"paxoskv.{name}" for name in names)
    subprocess.run([sys.executable, "-c", code], timeout=60, check=True)


def test_links_lead_somewhere() -> None:
    for file in (*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md")):
        text = file.read_text(encoding="utf-8")
        for path, anchor in re.findall(r"\]\((?!https:)([^)#]*)#?([^)]*)\)", text):
            target = file.parent / path if path else file
            assert target.exists(), file
            if anchor:
                titles = re.findall("^#+ (.*)", target.read_text(encoding="utf-8"), re.MULTILINE)
                anchors = [
                    re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in titles
                ]
                assert anchor in anchors, file


def test_there_are_examples() -> None:
    assert {"README.md-0", "library.md-0"} <= EXAMPLES.keys()


def example(begin: str) -> Any:
    """Return the function of the example that begins with these words."""
    (code,) = (code for code in EXAMPLES.values() if code.startswith(begin))
    names: dict[str, Any] = {"paxoskv": paxoskv, "trio": trio}
    exec(code, names)
    return names[begin.split()[-1]]


async def test_a_counter_counts_once_per_call_though_acceptors_stop() -> None:
    count = example("async def count")
    ids = itertools.count()
    results: list[int] = []

    async def call(addresses: Sequence[str]) -> None:
        async with paxoskv.open_kv(addresses, timeout=math.inf, courtesy=False) as kv:
            results.extend([await count(kv, "visits", str(next(ids))) for _ in range(5)])

    async with paxoskv.open_local_cluster() as cluster, trio.open_nursery() as nursery:
        for _ in range(6):
            nursery.start_soon(call, cluster.addresses)
        for index in (0, 1, 2) * 2:
            await trio.sleep(0.05)
            cluster.stop(index)
            await cluster.start(index)
    assert sorted(results) == [*range(1, 31)]


@pytest.mark.parametrize("written", [True, False])
async def test_a_counter_counts_again_only_if_it_has_not_counted(written: bool) -> None:
    count = example("async def count")

    class Doubtful:
        """Does not tell the first time whether it has written."""

        val: object = None
        updates = 0

        async def update(self, key: str, function: Callable[[object], object]) -> paxoskv.Entry:
            self.updates += 1
            entry = paxoskv.Entry(key, self.updates, function(self.val))
            if self.updates > 1 or written:
                self.val = entry.val
            if self.updates == 1:
                raise paxoskv.Unavailable("others overtook it", entry)
            return entry

    kv = Doubtful()
    assert await count(kv, "visits", "a") == 1
    assert await count(kv, "visits", "b") == 2


async def test_a_watcher_prints_each_newer_entry(capsys: pytest.CaptureFixture[str]) -> None:
    follow = example("async def follow")
    printed = ""
    async with (
        paxoskv.open_local_cluster() as cluster,
        paxoskv.open_kv(cluster.addresses) as kv,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(follow, kv, "flag")
        for value in (1, 2):
            entry = await kv.put("flag", value)
            with trio.fail_after(10):
                while not printed.endswith(f"{entry}\n"):
                    await trio.sleep(0.01)
                    printed += capsys.readouterr().out
        nursery.cancel_scope.cancel()
    assert len(printed.splitlines()) == 2


async def test_a_cluster_is_copied_with_its_versions() -> None:
    copy = example("async def copy")
    async with (
        paxoskv.open_local_cluster() as one,
        paxoskv.open_local_cluster() as two,
        paxoskv.open_kv(one.addresses) as old,
        paxoskv.open_kv(two.addresses) as new,
    ):
        for ver in range(3):
            await old.put("foo", ver)
        await old.put("alive", True, ttl=60)
        await copy(old, new)
        assert (await new.get("alive")).ttl == 60
        assert await new.get("foo") == paxoskv.Entry("foo", 2, 2)
        assert await new.put("foo", "next") == paxoskv.Entry("foo", 3, "next")
