"""Teachers keep links, so a link from an earlier release must show the same situation.

``links-0.4.0.json`` has the :func:`digest` of what that release showed for each of its lessons, for
each broken rule, for the same moves with the rule intact, and for some random moves.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from paxoskv.tools.playground.view import view

MESSAGE = "name", "sender", "receiver", "kind", "ballot", "detail", "proposal", "sent", "arrived"


def digest(shown: dict[str, Any]) -> str:
    """Hash all of a situation and its history, except the prose."""
    facts = [
        [shown[key] for key in ("values", "possible", "chosen", "down", "proposers", "acceptors")],
        [[message[key] for key in MESSAGE] for message in shown["messages"]],
        [[step["node"], step["kind"]] for step in shown["steps"]],
        [shown["verdict"][0], shown["guide"]["title"], shown["guide"]["intact"]],
    ]
    return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()[:16]


def test_links_from_0_4_0_show_the_same_situation() -> None:
    recorded = json.loads(Path(__file__).with_name("links-0.4.0.json").read_text())
    for link, expected in recorded.items():
        shown = view(link)
        assert digest(shown) == expected, link
        if link.startswith("lesson=") and "intact" not in link:
            assert shown["guide"]["followed"] == len(shown["moves"]), link
