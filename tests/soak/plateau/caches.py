"""When the bounded caches are full, judged by the work that the cluster has acknowledged.

An entry counts in its cache with at least its key, and with its value if the cache holds values.
So a cache is certainly full once that many bytes have gone into it, however long that has taken.
Most are full much earlier, because they also count the overhead of an entry.
"""

from __future__ import annotations

from paxoskv import limits
from paxoskv.client._version_cache import MAX_VERSION_CACHE_BYTES
from paxoskv.member.acceptor._feed import MAX_FEED_KEYS
from paxoskv.member.acceptor._recent import MAX_RECALL_BYTES
from paxoskv.member.storage._rocks import MAX_WRITE_BUFFERS
from paxoskv.member.storage.changelog import MAX_LOG_BYTES, MAX_RECENT_BYTES
from paxoskv.member.storage.keys import MAX_HOT_BYTES
from paxoskv.paxos.winners import MAX_WINNER_BYTES

from .load import KEY_BYTES, KINDS, VALUE_BYTES


def unfilled(created: int, deleted: int) -> dict[str, float]:
    """Return the caches that may not be full yet, each with the share that is certainly filled.

    Args:
        created: how many keys the clients have created.
        deleted: how many they have read and deleted. These were so old that only the store had
            them, and each was read once.
    """
    entry = KEY_BYTES + VALUE_BYTES
    logged = (created + deleted) // len(KINDS) * KEY_BYTES  # by the client on the slow path
    shares = {
        "a client's versions": created // len(KINDS) * entry / MAX_VERSION_CACHE_BYTES,
        "recent keys": created * entry / (2 * MAX_HOT_BYTES),
        "dirty keys": created / (2 * limits.MAX_DIRTY_KEYS),
        "the feed": created / MAX_FEED_KEYS,
        "remembered versions": created * entry / MAX_RECALL_BYTES,
        "winners": created * KEY_BYTES / MAX_WINNER_BYTES,
        "write buffers": created * entry / (MAX_WRITE_BUFFERS * limits.WRITE_BUFFER_BYTES),
        "the block cache": deleted * entry / limits.MAX_CACHE_BYTES,
        "recently logged keys": logged / (2 * MAX_RECENT_BYTES),
        "the change log": logged / MAX_LOG_BYTES,
    }
    return {name: share for name, share in shares.items() if share < 1}
