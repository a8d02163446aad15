"""The recipe for pydantic models in ``docs/recipes.md`` runs, and shows its result."""

from __future__ import annotations

import re

import pytest

import paxoskv
from tests.docs.examples import run_fragment, shown_results
from tests.support.recipes import RECIPES_PAGE


@pytest.mark.heavy
async def test_a_model_is_stored_and_updated() -> None:
    pytest.importorskip("pydantic")
    (code,) = re.findall(r"```python\n([^`]*import pydantic[^`]*)```", RECIPES_PAGE)
    assert shown_results(code)
    async with paxoskv.open_local_cluster() as cluster, paxoskv.open_kv(cluster.addresses) as kv:
        await run_fragment(code, kv=kv)
