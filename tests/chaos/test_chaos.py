"""A few seconds of chaos; ``python -m tests.chaos`` is there for longer ones."""

from __future__ import annotations

from pathlib import Path

from .run import run
from .summary import summary


async def test_what_clients_saw_is_linearizable(tmp_path: Path) -> None:
    for seconds in (4, 16):  # on a busy machine, too little may happen in a short run
        said: list[str] = []
        (scratch := tmp_path / str(seconds)).mkdir()
        result = await run(
            scratch, acceptors=3, clients=2, seconds=seconds, seed=1, say=said.append
        )
        assert not result.problems, "\n".join([*result.problems, *summary(result)])
        assert said[-1] == "all is healed"
        if (
            len(result.history) > 100
            and len({hold.who for hold in result.holds}) > 1
            and sum(result.faults.values()) > 3
            and {"replace", "lost disk"} & result.faults.keys()
        ):
            return
    raise AssertionError("\n".join(["too little has happened", *summary(result)]))
