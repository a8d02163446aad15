"""What aborted attempts of transactions have put back, judged by the values that are chosen.

The real code goes by serials instead. No transaction of a run writes what its key holds already.
"""

from __future__ import annotations

from collections.abc import Collection

from paxoskv.intents import intent_of
from paxoskv.paxos.messages import Instance

from .observer import Observer

PUT_BACK = "shows what an aborted attempt has put back"
"""What is wrong with a version whose value was written at one that was shown, or before it."""


def written_at(observer: Observer, key: str, ver: int, keep: Collection[int] = ()) -> int:
    """Return the version that has written the value of a chosen one; -1: there is none.

    Args:
        keep: how many versions the members keep, to get the highest result that the real code may
            have. If that is 1, a member that undoes an intent cannot read the version below it.
    """
    chosen = observer.chosen
    while (this := chosen.get(Instance(key, ver))) and (
        below := chosen.get(Instance(key, ver - 1))
    ):
        intent = intent_of(below.proposal.value)
        if intent is None or this.proposal.value != intent.before:
            break
        ver -= 2
        if 1 in keep and this.proposal.id.proposer != below.proposal.id.proposer:
            break
    return ver
