"""The members finish a reconfiguration that its coordinator has abandoned.

A reconfiguration that is chosen cannot be taken back, and no other can begin before it ends. Until
then, the cluster tolerates fewer failures than it seems to. For example, a newcomer N begins to
replace C and dies, and C comes back. A, B and C all run, but a quorum needs two of A, B and N.

Any client may finish a reconfiguration, even while another client does (R13). A member takes the
usual steps, which change nothing unless a majority of each list answers. So the timing here only
saves work. A live coordinator keeps asking the old members for their keys. When those requests
stop, one old member takes over. The others then see its requests, and keep waiting.
"""

from __future__ import annotations

from random import Random
from typing import Final, NoReturn

import trio

from paxoskv._base.logs import BackgroundLogger
from paxoskv._primitives.advice import CHECK_RESCUE
from paxoskv.client.admin import finish_change
from paxoskv.client.client import Client
from paxoskv.errors import Unavailable
from paxoskv.limits import DEFAULT_TIMEOUT
from paxoskv.member.acceptor.host import Host
from paxoskv.paxos.messages import MEMBERS, Commit, Instance, Proposal

from ._retry import repeat

logger: Final = BackgroundLogger("paxoskv.acceptor.reconfiguration")

ABANDONED_AFTER: Final = DEFAULT_TIMEOUT
"""For how many seconds a coordinator must be silent before the first member takes over."""

CHECK_INTERVAL: Final = 1.0
"""The most seconds between two checks. Each member also waits this much longer than the one before
it in the list, so that they do not all take over at once."""

_WAY_OUT: Final = (
    "A change cannot be taken back, and the members are not ready until it ends. If too many of "
    "those acceptors are lost for good, stop all members, and move the keys to a new cluster with "
    f"`paxoskv backup FILE --from DIRECTORY` and `paxoskv bootstrap --from FILE`. {CHECK_RESCUE}"
)


async def finish_abandoned(host: Host, client: Client, rng: Random) -> NoReturn:
    """Finish each reconfiguration that makes no progress, until cancelled."""

    def progress() -> tuple[int, int]:
        return host.membership.epoch.number, host.copy_requests

    async def step() -> None:
        old_members = [member.id for member in host.membership.epoch.members]
        if host.identity.acceptor not in old_members or host.is_refusing:
            return
        await _learn_outcome(host, client)
        if not host.is_reconfiguring():
            return
        before, place = progress(), old_members.index(host.identity.acceptor)
        await trio.sleep(ABANDONED_AFTER + place * CHECK_INTERVAL)
        if progress() == before:
            try:
                await finish_change(client)
            except Unavailable as error:
                raise Unavailable(f"{error.reason}. {_WAY_OUT}") from None
            logger.warning("has finished a change of the members that was abandoned")

    await repeat(step, CHECK_INTERVAL, "finish the change of the members", logger, rng)


async def _learn_outcome(host: Host, client: Client) -> None:
    """If the acceptor has voted for a reconfiguration, find out whether that was chosen.

    The coordinator may have died before it told anybody.
    """
    number = host.membership.epoch.number
    if host.known(MEMBERS) < number <= host.top(MEMBERS):
        decision = await client.read(MEMBERS, number)
        if isinstance(decision, Proposal):
            await host.learn([Commit(Instance(MEMBERS, number), decision.id, decision)])
