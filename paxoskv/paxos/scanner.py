"""The scanner: reads a page of the keys with a prefix, merged from the pages of a quorum.

Rule R6 for many keys at once. The pages of the acceptors may end at different keys. What an
acceptor has beyond the end of its page is unknown, unless that page was its last. So the merged
page ends at the lowest of these end keys.

In a *live* scan, acceptors may omit a key that they know to be deleted. A key's absence from a page
then no longer proves that the acceptor has nothing, and the value in another page may be older than
a tombstone. So a key that only some pages list is looked up. A key that no page lists has no value:
one acceptor of the quorum has seen the latest version, and knows a tombstone at or above it.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from ..errors import ProtocolError
from .ballots import Ballots
from .messages import NO_TOP, AcceptorId, Commit, Found, Page, Proposal, Reply, Request, Scan
from .operation import Done, Latest
from .quorums import Quorums
from .reader import Finder


class Merged(NamedTuple):
    """A merged page.

    Attributes:
        settled: the latest version of each key for which the pages of a quorum show it, in order.
        open: the other keys, which must be looked up one by one.
        after: the key after which the next page begins, or None: this was the last page.
    """

    settled: dict[str, Latest]
    open: list[str]
    after: str | None


class Scanner:
    """Reads one page of the keys that begin with ``prefix`` and come after ``after``.

    If ``live``, the page may omit deleted keys. It may end after ``limit`` keys, unless that is 0.
    """

    commit: Commit | None = None

    def __init__(
        self,
        prefix: str,
        after: str,
        quorums: Quorums,
        ballots: Ballots,
        *,
        live: bool = False,
        limit: int = 0,
    ) -> None:
        self._scan = Scan(prefix, after, live, limit)
        self.quorums = quorums
        self._ballots = ballots
        self._pages: dict[AcceptorId, Page] = {}

    @property
    def replied(self) -> AbstractSet[AcceptorId]:
        """The acceptors that have replied."""
        return self._pages.keys()

    def enter(self, quorums: Quorums) -> None:
        """Restart in a later epoch."""
        self.quorums = quorums
        self._pages = {}

    def ask(self) -> Request:
        """Return the request for a page."""
        return self._scan

    def receive(
        self, acceptor: AcceptorId, reply: Reply, again: bool = False
    ) -> Done[Merged] | None:
        """Record an acceptor's page, and return the merged page once a quorum has replied."""
        assert isinstance(reply, Page)
        self._pages[acceptor] = reply
        return Done(self._merge()) if self.quorums.reached(self._pages) else None

    def _merge(self) -> Merged:
        first, *others = self._pages.values()
        if all(page == first for page in others):
            # Usually the acceptors agree, and know what is chosen. Then there is nothing to judge.
            chosen = {
                key: Latest(ver, seen)
                for key, ver, seen in first.items
                if type(seen) is Proposal and (seen.value is not None or not self._scan.live)
            }
            if len(chosen) == len(first.items):
                return Merged(chosen, [], first.after)
        return self._merge_by_key()

    def _merge_by_key(self) -> Merged:
        ends = [page.after for page in self._pages.values() if page.after is not None]
        after = min(ends, default=None)
        shown: dict[str, dict[AcceptorId, Found]] = {}
        for acceptor, page in self._pages.items():
            for key, ver, observation in page.items:
                if after is None or key <= after:
                    shown.setdefault(key, {})[acceptor] = Found(ver, observation, ver)
        settled: dict[str, Latest] = {}
        unsettled: list[str] = []
        for key in sorted(shown):
            if self._scan.live and all(map(_is_deleted, shown[key].values())):
                continue  # listed by an acceptor that does not omit deleted keys
            outcome = self._judge(key, shown[key]) if self._is_complete(shown[key]) else None
            if outcome is None:
                unsettled.append(key)
            else:
                settled[key] = outcome
        return Merged(settled, unsettled, after)

    def _is_complete(self, shown: dict[AcceptorId, Found]) -> bool:
        """Return whether no acceptor can have omitted a tombstone of a key."""
        return not self._scan.live or len(shown) == len(self._pages)

    def _judge(self, key: str, shown: dict[AcceptorId, Found]) -> Latest | None:
        """Return the latest version of a key, if these replies suffice for a Finder to decide."""
        finder = Finder(key, self.quorums, self._ballots)
        finder.ask()
        for acceptor in self._pages:
            found = shown.get(acceptor, Found(NO_TOP, None, NO_TOP))
            try:
                outcome = finder.receive(acceptor, found)
            except ProtocolError:
                return None  # the separate lookup of this key reports the error
            match outcome:
                case Done(Latest() as latest):
                    return latest
        return None


def _is_deleted(found: Found) -> bool:
    """Return whether an acceptor reports a tombstone that it knows to be chosen."""
    return isinstance(found.observation, Proposal) and found.observation.value is None
