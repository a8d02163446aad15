"""What a client has read of many keys."""

from __future__ import annotations

from typing import TypeVar

_LatestT = TypeVar("_LatestT")


class Page(dict[str, _LatestT]):
    """The latest versions of some keys.

    Attributes:
        is_of_one_moment: whether they are known to have all been the latest at one moment, and none
            is an intent. A member lists its page at one moment. Suppose that the pages of a quorum
            are equal, and have only chosen versions. When the first was listed, nothing later was
            chosen, or one of them would show a vote.
        purges: what the members have said about the purges of the prefix. If a later page has a
            further item, keys may have been forgotten in between.
        purged: the range versions under the prefix that any of those members has.
    """

    is_of_one_moment = False
    purges: frozenset[object] = frozenset()
    purged: frozenset[int] = frozenset()
