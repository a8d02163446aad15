"""What clients ask about Consul's nodes and services, mostly to see whether it is healthy.

All gateways together appear as one server, and there are no services. No answer names a member of
the cluster, because whoever can connect to the members bypasses the tokens.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from paxoskv.net.http import Response

from ._formats import NODE, as_json
from ._queries import Snapshot
from ._shares import Share

_ADDRESS: Final = f"{NODE}:0"  # clients expect HOST:PORT

LEADER: Final = as_json(_ADDRESS)
"""The answer to ``status/leader``."""


def fixed_answers(datacenter: str) -> dict[str, Response]:
    """Return the answers that never change, by their paths."""
    return {
        # `consul lock` and `consul watch` ask for the node.
        "/v1/agent/self": as_json({"Config": {"Datacenter": datacenter, "NodeName": NODE}}),
        "/v1/catalog/datacenters": as_json([datacenter]),
        "/v1/status/peers": as_json([_ADDRESS]),
    }


@dataclass(frozen=True)
class ServicesView:
    """The empty catalog of services. It is a view, so that a client that watches it blocks."""

    async def read(self, share: Share, previous: Snapshot | None) -> Snapshot:
        """See :class:`.View`."""
        return Snapshot(None, as_json({}), lambda _: 1, [])
