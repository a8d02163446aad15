"""Online reconfiguration: changing the members of a cluster by joint consensus (rule R13).

A majority of the new members need not overlap a majority of the old ones, so a direct switch could
lose a chosen value, or choose a second one. The cluster therefore passes through a *joint epoch*,
which requires both majorities. (An *epoch* is a numbered membership.) The steps are:

1. Check that all new acceptors respond, and a majority of both the old and the new members.
2. Pre-copy the data to the new members, so that the joint epoch is short.
3. Choose the new membership in an ordinary Paxos instance. That starts the joint epoch,
   in which a quorum needs a majority of both lists.
4. Copy the remaining data, and start the next stable epoch.

Any client can coordinate these steps, and holds no essential state. If the coordinator dies, the
cluster keeps working in its current epoch, and the next coordinator completes the reconfiguration.
If none comes, a member does: see :mod:`paxoskv.member.jobs.abandoned`.

Read this module first, then:

- :mod:`._participants`: the old and the new members, and the checks of step 1
- :mod:`._copier`: the copy of steps 2 and 4
- :mod:`.filling`: the same copy after the reconfiguration, by a new member itself
- :mod:`.vote_logs`: finds the keys that changed during a copy; backups use it too
- :mod:`.compaction`: ``compact``, which is here because it too sends requests to single members
- :mod:`.purging`, :mod:`.decisions`: ``purge``, for the same reason
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Final

from paxoskv._base.identity import Address, Epoch, Member, addresses_of
from paxoskv._base.logs import BackgroundLogger
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.client import Client
from paxoskv.errors import ChangeRefused, ProtocolError, Unavailable
from paxoskv.limits import MAX_ACCEPTORS, MAX_EPOCH
from paxoskv.paxos.messages import MEMBERS, AcceptorId, Proposal
from paxoskv.values import decode_value, encode_value
from paxoskv.wire.epochs import epoch_array, read_epoch
from paxoskv.wire.messages import Status

from ._copier import Copier, OnProgress
from ._participants import EpochOver, Participants, ask_newcomer

logger: Final = BackgroundLogger("paxoskv.members")


async def current_epoch(client: Client) -> Epoch:
    """Return the cluster's epoch: one in which a quorum has just responded, or a later one."""
    await client.read(MEMBERS, MAX_EPOCH)  # a quorum read of a version that is never written
    return client.cluster.epoch


async def change_members(
    client: Client, add: Sequence[Address], remove: Sequence[Address]
) -> Epoch:
    """Complete any reconfiguration in progress, then add and remove members. Idempotent.

    Returns:
        The stable epoch with the requested members.

    Raises:
        ChangeRefused: the reconfiguration is not possible, and has not started.
        Unavailable: too few acceptors respond. The reconfiguration may have started.
    """
    first = await current_epoch(client)
    client.cluster.demand_all("change_members")

    async def plan(epoch: Epoch) -> Epoch | None:
        change = _plan(epoch, await _identify(client, epoch, add, remove), remove)
        if change is None and epoch == first:
            for address in remove:  # a typo, or already removed
                if address not in epoch.all_members.values():
                    logger.info("%s is no member", address)
            logger.info("nothing to change: the members are %s", addresses_of(epoch.members))
        return change

    return await _reconfigure(client, plan)


def warn_if_few(epoch: Epoch, warn: Callable[[str], object] = logger.warning) -> None:
    """Warn if a change has left too few members to tolerate a failure."""
    if (count := len(epoch.members)) < 3:
        warn(
            f"the cluster has only {count} member{'s' * (count > 1)}: with fewer than three, any "
            "failure or restart stops it; add members with `paxoskv members --add`"
        )


async def finish_change(client: Client) -> Epoch:
    """Complete any reconfiguration in progress, and begin none. Return the stable epoch.

    Raises:
        Unavailable: a majority of the old members, or of the new ones, does not respond.
    """

    async def plan(_: Epoch) -> None:
        return None

    await current_epoch(client)
    return await _reconfigure(client, plan)


async def replace_member(
    client: Client, predecessor: bytes, newcomer: Member, on_progress: OnProgress | None = None
) -> Epoch:
    """Complete any reconfiguration in progress, then give one member's place to a newcomer.

    Members are named by id here. So this changes nothing if another client has replaced or removed
    the predecessor meanwhile. The result and the errors are those of :func:`change_members`.

    Until the newcomer votes, the cluster tolerates one failure less. So if the members that stay
    are a majority of the new list, which is all that rule R13 asks for, the newcomer gets no keys
    here, and is not told of the result. It copies the keys afterwards: see :mod:`.filling`.
    """

    async def plan(epoch: Epoch) -> Epoch | None:
        if predecessor not in epoch.all_members or newcomer.id in epoch.all_members:
            return None
        coming = (newcomer if each.id == predecessor else each for each in epoch.members)
        return Epoch(epoch.number + 1, epoch.members, (*coming,))

    await current_epoch(client)
    return await _reconfigure(client, plan, left_out=newcomer.id, on_progress=on_progress)


async def _reconfigure(
    client: Client,
    plan: Callable[[Epoch], Awaitable[Epoch | None]],
    left_out: AcceptorId | None = None,
    on_progress: OnProgress | None = None,
) -> Epoch:
    """Complete any reconfiguration in progress, then make the one that ``plan`` asks for.

    ``plan`` is given a stable epoch. It returns the joint epoch that should follow, or None if the
    members are as wanted already. The acceptor ``left_out`` gets no keys if the others suffice.
    """
    while True:  # repeats in a later epoch, or if another client's reconfiguration was chosen
        epoch = client.cluster.epoch
        with suppress(EpochOver), ExitStack() as visits:
            change = epoch if epoch.coming else await _chosen_after(client, epoch)
            is_chosen = change is not None
            change = change or await plan(epoch)
            if change is None:
                return epoch
            links = {
                id_: client.cluster.links.get(id_)
                or visits.enter_context(client.cluster.visit(address, id_))
                for id_, address in change.all_members.items()
            }
            participants = Participants(client, change, links, epoch.number)
            await _execute(client, participants, left_out, on_progress, is_chosen=is_chosen)
            if not is_chosen and client.cluster.epoch.members == change.coming:
                return Epoch(change.number + 1, change.coming)


# --- Planning --------------------------------------------------------------------------


async def _identify(
    client: Client, epoch: Epoch, add: Sequence[Address], remove: Sequence[Address]
) -> list[Member]:
    """Return the acceptor at each address that is to be added."""
    members = {address: id_ for id_, address in epoch.members if address not in remove}

    async def identify(address: Address) -> Member:
        with client.cluster.visit(address) as link:

            def should_give_up() -> bool:
                return link.refused is not None or (link.failed and address in members)

            state = await ask_newcomer(client, link, [Status()], epoch.number, should_give_up)
            id_ = members.get(address) if state is None else link.acceptor
            if id_ is None:
                raise ChangeRefused(
                    f"a newcomer must answer before it is added: {address}: "
                    f"{link.refused or link.explain()}; "
                    "run `paxoskv start` there, or `paxoskv join` and then `paxoskv serve`"
                )
            return Member(id_, address)

    return await map_concurrently(identify, add)


def _plan(epoch: Epoch, added: Sequence[Member], remove: Sequence[Address]) -> Epoch | None:
    """Return the joint epoch that adds and removes these members; None: there is nothing to do."""
    before = epoch.all_members
    after = {id_: at for id_, at in before.items() if at not in remove or (id_, at) in added}
    for id_, address in added:
        if id_ not in after and address in after.values():
            raise ChangeRefused(
                f"a newcomer answers at {address}, which is the address of a member; to replace "
                "that member, remove this address as well as adding it"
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
    """Return the joint epoch that was chosen to follow a stable epoch, or None."""
    decision = await client.read(MEMBERS, epoch.number)
    return None if decision is None else _decode_joint_epoch(decision, epoch.number)


async def _choose(client: Client, change: Epoch) -> Epoch:
    """Propose a joint epoch, and return the chosen one. Paxos gives each epoch one successor."""
    stable = change.number - 1
    proposal = client.proposal(encode_value(epoch_array(change)))
    return _decode_joint_epoch(await client.settle(MEMBERS, stable, proposal), stable)


def _decode_joint_epoch(decision: object, stable: int) -> Epoch:
    if not isinstance(decision, Proposal):
        raise EpochOver  # the epoch ended so long ago that this version was compacted
    change = read_epoch(decision.value and decode_value(decision.value))
    if change.number != stable + 1:
        raise ProtocolError(f"epoch {change.number} is said to follow epoch {stable}")
    return change


# --- Execution -------------------------------------------------------------------------


async def _execute(
    client: Client,
    participants: Participants,
    left_out: AcceptorId | None,
    on_progress: OnProgress | None,
    *,
    is_chosen: bool,
) -> None:
    """Execute a reconfiguration, unless another is chosen first. Safe to cancel at any point."""
    cluster, change = client.cluster, participants.change
    what = f"the change from {addresses_of(change.members)} to {addresses_of(change.coming)}"
    if not is_chosen:
        participants.required = dict(change.coming).keys() - dict(change.members)
    # A replacement hurries: until it is over, the cluster tolerates one failure less.
    copier = Copier(client, participants, is_urgent=left_out is not None, on_progress=on_progress)
    try:
        await copier.check_participants()
        # The newcomer had to take part in that check, to show that it was never removed (R13).
        if left_out is not None:
            participants.leave_out(left_out)
        logger.info("%s %s", "going on with" if is_chosen else "preparing", what)
        if participants.epoch < change.number:
            await copier.precopy()
            await copier.check_participants()  # check again that enough participants respond
            is_chosen = True  # from here on, the joint epoch may be chosen
            if await _choose(client, change) != change:
                return
            participants.enter(change)
            logger.info("the change has begun")
        await copier.finish()
        participants.enter(Epoch(change.number + 1, change.coming))
        await participants.confirm_epoch()
    except Unavailable as error:
        if cluster.epoch.number > participants.epoch:
            raise EpochOver from None
        if not is_chosen:
            raise ChangeRefused(f"{what} has not begun: {error.reason}") from None
        raise Unavailable(
            f"{what} is not finished: {error.reason}; start them, and repeat this"
        ) from None
    logger.info("the change is over")
