"""A rescue is complete only if its directories are known to have had all keys."""

from __future__ import annotations

import shutil

import pytest

from paxoskv._base.identity import Epoch
from paxoskv.member.storage.directory import REFUSED_MARK, hold_directory
from paxoskv.paxos.purging import Purge
from tests.member.storage.conftest import engine
from tests.tools.cli.shell import command

from .damage import is_whole, put, rescue, saved, small_journals
from .files import read
from .survivors import deliver, fill, new_directories, newcomers

__all__ = ["engine", "small_journals"]

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("engine")]


def is_complete(*directories):
    done = rescue("-", *directories, option=())
    lacks_keys = read(done.output).summary.lacks_keys
    assert is_whole(done) == (not lacks_keys)
    assert ("known to have had all keys" in done.error) == lacks_keys
    return not lacks_keys


async def test_each_step_of_a_change_of_members(tmp_path):
    (old,) = new_directories(tmp_path / "old", 1)
    (a, b, _), stable = newcomers(old, 3)
    with hold_directory(old) as held:
        joint = Epoch(1, held.identity.members, stable.members)
    assert not is_complete(a)
    for path in old, a, b:
        await deliver(path, put("key"), then=joint)
    assert not is_complete(a, b)
    assert is_complete(a, old)
    for path in old, a:
        await deliver(path, then=stable)
    assert not is_complete(old, a, b, shutil.copytree(a, tmp_path / "copy"))
    await deliver(b, then=stable)
    assert not is_complete(a, b)
    await fill(a)
    assert is_complete(a)


async def test_an_unfilled_member_replaces_and_supersedes_nothing(tmp_path):
    (old,) = new_directories(tmp_path / "old", 1)
    (new, _), stable = newcomers(old, 2)
    await deliver(old, put("copied"), put("other"))
    await deliver(new, put("copied"), then=stable)
    good, bad = tmp_path / "file", tmp_path / "file.incomplete-1"
    assert rescue(good, old).code == 0
    done = rescue(good, new, option=("--force",))
    assert (done.code, "not filled" in done.error) == (6, True)
    assert ([*saved(good)], [*saved(bad)]) == (["copied", "other"], ["copied"])
    assert command("inspect", str(bad), "--supersedes", str(good)).code == 1


async def test_an_empty_directory_counts_only_if_the_cluster_may_be_empty(tmp_path):
    used, *unused = new_directories(tmp_path / "old")
    (new,), _ = newcomers(used, 1)
    file = tmp_path / "file"
    await deliver(used, put("j/key"))
    assert [is_whole(rescue(file, each)) for each in (*unused, used)] == [True] * 3
    assert (is_whole(rescue(file, *unused)), [*saved(file)]) == (False, ["j/key"])
    assert not is_complete(unused[0], new)
    for path in used, unused[0]:
        (path / REFUSED_MARK).touch()
        assert is_complete(path) == (path == used)
    assert "is an old copy" in rescue("-", used).error
    await deliver(unused[1], Purge("j/", "j0", 2, ()))
    assert is_complete(unused[1])
