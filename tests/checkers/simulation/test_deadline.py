"""A run that hangs ends, and says where."""

from __future__ import annotations

import re
import shlex

import pytest
import trio
from click.testing import CliRunner

from . import __main__ as command
from . import contention, deadline


async def waits(_: object) -> None:
    await trio.Event().wait()


async def yields(_: object) -> None:
    while True:
        await trio.lowlevel.checkpoint()


async def is_shielded(_: object) -> None:
    with trio.CancelScope(shield=True):
        await trio.sleep_forever()


async def has_no_timer(world: contention.World) -> None:
    for member in range(3):
        world.crash(member)
    await trio.sleep_forever()


@pytest.mark.parametrize("scene", [waits, yields, is_shielded, has_no_timer])
def test_a_run_that_hangs_ends(scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadline, "MAX_PASSES", 2000)
    with pytest.raises(TimeoutError, match=rf"(?s)has not ended.*{scene.__name__}:\d+"):
        contention.run(0, scene)


def test_each_run_has_its_own_seed_and_a_command_that_repeats_it(monkeypatch) -> None:
    monkeypatch.setattr(deadline, "MAX_PASSES", 100)
    monkeypatch.setattr(command, "WORKS", ("calls", "locks"))
    first = CliRunner().invoke(command.main, "--first 7 --seeds 2")
    again = [*map(shlex.split, re.findall(r"again: python -m \S+ (.*)", first.output))]
    assert (first.exit_code, [each[1] for each in again]) == (1, ["7", "8", "9", "10"])
    second = CliRunner().invoke(command.main, again[-1])
    assert second.exit_code == 1
    assert re.search("the run has not ended.*", second.output)[0] in first.output
