"""Loads the recipes from the manual, so that tests run the very code that readers copy."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

import paxoskv

RECIPES_PAGE = (Path(__file__).parents[2] / "docs/recipes.md").read_text(encoding="utf-8")


def recipe(name: str) -> Callable[..., Any]:
    """Return the function of a recipe, which is short."""
    found = re.search(
        rf"(?ms)^```python\n((?:import [^\n]*\n+)?((?:async )?def {name}\(.*?))^```", RECIPES_PAGE
    )
    assert found is not None
    assert found[2].count("\n") < 20
    names: dict[str, Any] = {"logging": logging, "math": math, "paxoskv": paxoskv, "trio": trio}
    exec(found[1], names)
    return names[name]  # type: ignore[no-any-return]


async def transfer(kv: paxoskv.KV, key: str, source: str, target: str, amount: int) -> None:
    """Move an amount within one dict, with ``update`` and ``settle``, as the manual advises."""

    def move(balances: dict[str, int]) -> dict[str, int]:
        if balances[source] < amount:
            raise ValueError(f"{source} has only {balances[source]}")
        return balances | {source: balances[source] - amount, target: balances[target] + amount}

    while True:
        try:
            await kv.update(key, move)
        except paxoskv.Unavailable as error:
            if not await kv.settle(error):  # otherwise a retry would pay twice
                continue
        return
