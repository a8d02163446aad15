"""What follows an expired intent: a member finishes or undoes the transaction of a dead client.

============ ========================================= ===========================================
expired      the key of its record shows               the member writes
============ ========================================= ===========================================
staged value that the record's version is still unused a tombstone there, and then looks again
staged value a record that lists this intent           the new value
staged value anything else                             the old value
record                                                 a tombstone, once no listed intent is open
pause                                                  a tombstone
============ ========================================= ===========================================
"""

from __future__ import annotations

from typing import Final

from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import NOTHING, TOMBSTONE, Client, Computed
from paxoskv.intents import RECORD, Intent
from paxoskv.paxos.messages import Compacted, Proposal
from paxoskv.paxos.operation import VALUE, VERSION, Latest, next_version, to_latest

logger: Final = BackgroundLogger("paxoskv.acceptor.expiry")


async def resolve(
    client: Client, name: str, ver: int, intent: Intent
) -> tuple[Latest | None, bool]:
    """Decide the version after an expired intent.

    Returns:
        A later version of the key, or None if it is too early for that; and whether this call has
        written it.
    """
    value = await _outcome(client, name, ver, intent)
    if value is NOTHING:
        return None, False
    # A set may have skipped the next version. A committed transaction's record is then deleted, and
    # a member that lags would take that for an abort. So this read must follow that of the record.
    latest = await client.get(name)
    if latest is not None and latest[VERSION] > ver:
        return to_latest(latest), False
    own = client.proposal(value)
    chosen = await client.settle(name, ver + 1, own)  # even if disk space is short
    if isinstance(chosen, Compacted):
        return Latest(chosen.latest, chosen.proposal), False
    assert isinstance(chosen, Proposal), "there was something to propose"
    is_abandoned = chosen == own and not name.endswith(RECORD)
    if is_abandoned:
        verb = "undid" if value == intent.before else "finished"
        logger.info("%s the write of %r for a transaction whose client was too late", verb, name)
    return Latest(ver + 1, chosen), is_abandoned


async def _outcome(client: Client, name: str, ver: int, intent: Intent) -> Computed:
    """Return the value that follows an intent; ``NOTHING``: it is a record that is still needed."""
    found = await map_concurrently(client.get, intent.links)
    for (key, linked), latest in zip(intent.links.items(), found, strict=True):
        value = None if latest is None else latest[VALUE]
        # A limited client may name any key here. So only the key of a record is written.
        is_unused = next_version(latest) == linked and value is TOMBSTONE
        if is_unused and intent.ver is None and key.endswith(RECORD):
            await client.settle(key, linked, client.proposal(TOMBSTONE))
            latest = await client.get(key)
            value = None if latest is None else latest[VALUE]
        if next_version(latest) == linked + 1 and intent.is_partner(name, ver, value):
            return intent.after if intent.ver is None else NOTHING
    return intent.before
