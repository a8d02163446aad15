"""The timeout of work that moves much data: catch-up, copies, backups, compactions and purges."""

from __future__ import annotations

from collections.abc import Iterable

from .link import Link


class IdleTimeout(float):
    """A timeout in seconds that begins anew whenever a large transfer advances.

    Giving up would not stop that transfer, and a retry would only queue the same data behind it.
    """

    __slots__ = ()


def postponed(deadline: float, timeout: float, links: Iterable[Link]) -> float:
    """Return the deadline that the transfers on these links have earned for an idle timeout.

    A later connection earns nothing, or one that keeps breaking would be awaited forever (R12).
    """
    if not isinstance(timeout, IdleTimeout):
        return deadline
    older = [link for link in links if link.up_since + timeout <= deadline]
    return max([deadline, *(link.advanced + timeout for link in older)])
