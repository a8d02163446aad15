"""Changing the members of a cluster while its clients go on (rule R13).

1. The newcomers must answer, and a majority of the old and of the new members.
2. They learn all that they can beforehand, so that the change is short.
3. An ordinary instance chooses the new list, and the *change* begins: an epoch with both lists.
4. The new members learn the rest, and the next stable epoch begins.

Any client can do this, and keeps nothing that matters. If it dies, the cluster goes on in the epoch
that it is in, and the next one finishes the change.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

from ..client.client import Client
from ..errors import ChangeRefused, ProtocolError, Unavailable
from ..identity import Address, Epoch, Member, addresses_of
from ..limits import MAX_ACCEPTORS, MAX_EPOCH
from ..paxos.messages import MEMBERS, Proposal, Status
from ..tasks import each_at_once
from ..values import decode_value, encode_value
from ..wire.epochs import epoch_array, read_epoch
from ._copier import Copier
from ._party import EpochOver, Party, ask

logger: Final = logging.getLogger(__name__)


async def current_epoch(client: Client) -> Epoch:
    """Return the epoch of the cluster: one in which a quorum has answered, or a later one."""
    await client.read(MEMBERS, MAX_EPOCH)  # nobody writes that version
    return client.cluster.epoch


async def change_members(
    client: Client, add: Sequence[Address], remove: Sequence[Address]
) -> Epoch:
    """Finish a change that has begun, and then add and remove members, unless that is done by then.

    Returns:
        The stable epoch with these members.

    Raises:
        ChangeRefused: the change cannot be made, and has not begun.
        Unavailable: too few acceptors answer. It may have begun.
    """
    first = await current_epoch(client)
    while True:  # each time in a later epoch, or with a change that another client has chosen
        epoch = client.cluster.epoch
        with suppress(EpochOver), ExitStack() as visits:
            change = epoch if epoch.coming else await _chosen_after(client, epoch)
            is_chosen = change is not None
            if change is None:
                change = _plan(epoch, await _meet(client, epoch, add, remove), remove)
            if change is None:
                if epoch == first:
                    for address in remove:  # typed wrong, or removed before: nobody can tell
                        if address not in epoch.everybody.values():
                            logger.info("%s is no member", address)
                    logger.info(
                        "nothing to change: the members are %s", addresses_of(epoch.members)
                    )
                return epoch
            links = {
                id_: client.cluster.links.get(id_)
                or visits.enter_context(client.cluster.visit(address, id_))
                for id_, address in change.everybody.items()
            }
            await _carry_out(
                client, Party(client, change, links, epoch.number), is_chosen=is_chosen
            )
            if not is_chosen and client.cluster.epoch.members == change.coming:
                return Epoch(change.number + 1, change.coming)


# --- Before a change -------------------------------------------------------------------


async def _meet(
    client: Client, epoch: Epoch, add: Sequence[Address], remove: Sequence[Address]
) -> list[Member]:
    """Find out which acceptors are at the addresses that are to be added."""
    members = {address: id_ for id_, address in epoch.members if address not in remove}

    async def meet(address: Address) -> Member:
        with client.cluster.visit(address) as link:

            def in_vain() -> bool:
                return link.refused is not None or (link.failed and address in members)

            try:
                state = await ask(client, link, [Status()], epoch.number, in_vain)
            except EpochOver:
                if client.cluster.epoch.number > epoch.number:
                    raise
                raise ChangeRefused(
                    f"the acceptor at {address} was removed, and cannot come back; "
                    "`paxoskv join` makes a new one"
                ) from None
            id_ = members.get(address) if state is None else link.acceptor
            if id_ is None:
                raise ChangeRefused(
                    f"a newcomer must answer before it is added: {address}: "
                    f"{link.refused or link.explain()}; "
                    "`paxoskv join` makes its directory, and `paxoskv serve` runs it"
                )
            return Member(id_, address)

    return await each_at_once(meet, add)


def _plan(epoch: Epoch, added: Sequence[Member], remove: Sequence[Address]) -> Epoch | None:
    """Return the change that adds and removes these members, or None if there is nothing to do."""
    before = epoch.everybody
    after = {id_: at for id_, at in before.items() if at not in remove or (id_, at) in added}
    for id_, address in added:
        if id_ not in after and address in after.values():
            raise ChangeRefused(
                f"a newcomer answers at {address}, which is the address of a member; to replace "
                "that one, remove this address as well"
            )
        after.setdefault(id_, address)
    if after == before:
        return None
    for address in remove:
        if address not in before.values():
            raise ChangeRefused(
                f"{address} is no member; the members are {addresses_of(epoch.members)}"
            )
    if not 1 <= len(after) <= MAX_ACCEPTORS:
        raise ChangeRefused(
            f"{len(after)} members would be left; a cluster needs 1 for a quorum, and has at most "
            f"{MAX_ACCEPTORS}"
        )
    return Epoch(epoch.number + 1, epoch.members, (*map(Member._make, after.items()),))


async def _chosen_after(client: Client, epoch: Epoch) -> Epoch | None:
    """Return the change that is chosen to follow a stable epoch, or None."""
    decision = await client.read(MEMBERS, epoch.number)
    return None if decision is None else _change_in(decision, epoch.number)


async def _choose(client: Client, change: Epoch) -> Epoch:
    """Propose a change, and return the one that is chosen. So an epoch has just one after it."""
    stable = change.number - 1
    proposal = client.proposal(encode_value(epoch_array(change)))
    return _change_in(await client.settle(MEMBERS, stable, proposal), stable)


def _change_in(decision: object, stable: int) -> Epoch:
    if not isinstance(decision, Proposal):
        raise EpochOver  # so long ago that the version was dropped
    change = read_epoch(decision.value and decode_value(decision.value))
    if change.number != stable + 1:
        raise ProtocolError(f"epoch {change.number} is said to follow epoch {stable}")
    return change


# --- The change ------------------------------------------------------------------------


async def _carry_out(client: Client, party: Party, *, is_chosen: bool) -> None:
    """Carry out a change, unless another one is chosen first. This may be cancelled at any time."""
    cluster, change = client.cluster, party.change
    what = f"the change from {addresses_of(change.members)} to {addresses_of(change.coming)}"
    if not is_chosen:
        party.needed = dict(change.coming).keys() - dict(change.members)
    copier = Copier(client, party)
    try:
        await copier.count()
        logger.info("%s %s", "going on with" if is_chosen else "preparing", what)
        if party.epoch < change.number:
            await copier.copy_ahead()
            await copier.count()  # are all still there?
            is_chosen = True  # perhaps, from here on
            if await _choose(client, change) != change:
                return
            party.enter(change)
            logger.info("the change has begun")
        await copier.finish()
        party.enter(Epoch(change.number + 1, change.coming))
        await party.dismiss()
    except Unavailable as error:
        if cluster.epoch.number > party.epoch:
            raise EpochOver from None
        if not is_chosen:
            raise ChangeRefused(f"{what} has not begun: {error.args[0]}") from None
        raise Unavailable(
            f"{what} is not finished: {error.args[0]}; start them, and repeat this"
        ) from None
    logger.info("the change is over")
