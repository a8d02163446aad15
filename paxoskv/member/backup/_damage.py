"""What a rescue could not read in each directory, and what that means for the backup."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Final, TypeAlias

from paxoskv.member.storage.records import FILLING, MEMBERSHIP
from paxoskv.paxos.messages import PURGES

logger: Final = logging.getLogger("paxoskv.backup.survivors")

Gap: TypeAlias = tuple[str, str]
"""The keys strictly between these two."""

ALL_KEYS: Final[Gap] = "", PURGES


@dataclass
class Damage:
    """What is unreadable in one directory.

    Attributes:
        gaps: where it may have further live keys (under False), and dead ones (under True).
        tops: the keys whose top is unreadable, each with that version, and whether it is dead.
        rows: the unreadable rows that describe the member itself.
        has_journal: whether its journal is complete. If not, any key may have a later version.
    """

    gaps: dict[bool, list[Gap]] = field(default_factory=lambda: {False: [], True: []})
    tops: dict[str, tuple[int, bool]] = field(default_factory=dict)
    rows: list[bytes] = field(default_factory=list)
    has_journal: bool = True

    def may_hide(self, key: str) -> bool:
        """Return whether the record of a key may be among the unreadable ones."""
        return any(after < key < before for each in self.gaps.values() for after, before in each)

    def may_be_newer(self, key: str) -> bool:
        """Return whether a key may have a later value than what was read."""
        return key in self.tops or any(a < key < b for a, b in self.unread(dead=False))

    def has_lost(self, key: str, ver: int) -> bool:
        """Return whether the value of a key is unreadable, at this version or a later one."""
        return key in self.tops and not self.tops[key][1] and self.tops[key][0] >= ver

    def unread(self, *, dead: bool) -> list[Gap]:
        """Return where a live or a dead key may be newer than what was read."""
        return self.gaps[dead] if self.has_journal else [ALL_KEYS]


def report_gaps(damages: dict[str, Damage], complete: Sequence[Damage]) -> bool:
    """Name the ranges that some or all directories cannot read. Return whether keys may be lost.

    Args:
        damages: that of each directory, by its path.
        complete: that of those that have had all keys. Any other may lack any key.
    """
    if lacks_keys := not complete:
        logger.warning("no directory is known to have had all keys: add that of a filled member")
    # A directory that cannot read its own state does not make up for the gaps of another.
    complete = [each for each in complete if {FILLING, MEMBERSHIP}.isdisjoint(each.rows)]
    for dead, keys, risk in (
        (False, "live keys", "may be older or missing, or back after they were deleted"),
        (True, "deleted keys", "may have their values again"),
    ):
        common = [gap for each in damages.values() for gap in each.unread(dead=dead)]
        for each in complete:
            pairs = product(common, each.unread(dead=dead))
            overlaps = {(max(a, c), min(b, d)) for (a, b), (c, d) in pairs}
            common = [(after, before) for after, before in overlaps if after < before]
        for path, each in damages.items():
            for gap in sorted({*each.gaps[dead]} - {*common}):
                where = f"{keys} {_describe(gap)}"
                logger.warning(
                    "only directories other than %s can read the %s: they %s", path, where, risk
                )
        for gap in sorted({*common}):
            logger.warning("no directory can read all %s %s: they %s", keys, _describe(gap), risk)
            lacks_keys = True
    return lacks_keys


def _describe(gap: Gap) -> str:
    after, before = gap
    first = f"after {after!r}" if after else "from the first"
    return f"{first}, {'to the last' if before == PURGES else f'before {before!r}'}"
