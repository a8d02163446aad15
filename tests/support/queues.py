"""Writes the queue of a lock, as the agent of another client would."""

from __future__ import annotations

from collections.abc import Callable

from paxoskv import KV
from paxoskv.leases import bare, leased
from paxoskv.paxos.operation import VALUE
from paxoskv.values import decode_value, encode_value

OTHER, ANOTHER = (each * 16 + b"\xffL\x05other" + b"\xff" * 25 for each in (b"a", b"b"))
"""Ids of contenders. Their offers are too long to be installed."""


async def change_queue(kv: KV, name: str, change: Callable[[list[bytes]], list[bytes]]) -> None:
    """Change the queue of a held lock, and continue its lease."""

    def compute(latest):
        queue = change(decode_value(bare(latest[VALUE])))
        return leased(encode_value(queue), None, latest[VALUE])

    await kv._client.append("update", name, compute)
