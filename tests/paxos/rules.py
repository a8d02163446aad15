"""What is chosen, and what calls may return: agreement, and the rules R6 to R11."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import TypeAlias

from paxoskv.paxos.keyspace import Key
from paxoskv.paxos.messages import FAST, Ballot, Compacted, Proposal
from paxoskv.paxos.operation import Indeterminate, Latest, to_latest

from .calls import (
    Create,
    Denied,
    Exclusive,
    Expire,
    Find,
    Get,
    Move,
    Put,
    Replace,
    Set,
    Update,
    User,
    Wish,
    Writer,
)
from .frames import Cast

Chosen: TypeAlias = Mapping[int, Proposal]
"""What is chosen, by version."""


class Violation(Exception):  # noqa: N818 - it is the finding
    """A rule is broken."""


def chosen(casts: Mapping[str, AbstractSet[Cast]], lists: Sequence[str]) -> Chosen:
    """Return what is chosen, judged by all votes that the acceptors have ever cast.

    Votes count among the members with which their era ends. So in a change a proposal is chosen
    with a majority of the new list alone, which is sooner than any client may say so.

    Args:
        casts: the votes of each acceptor, by its letter.
        lists: the members of each era.

    Raises:
        Violation: two proposals are chosen for a version, or share a ballot above 0 there; or what
            a call wrote is chosen twice.
    """
    found: dict[int, Proposal] = {}
    proposals: dict[tuple[int, Ballot], Proposal] = {}
    votes = Counter([each for who in casts for each in casts[who] if who in lists[each.era]])
    for (ver, era, ballot, proposal), count in votes.items():
        if proposals.setdefault((ver, ballot), proposal) != proposal and ballot != FAST:
            raise Violation("R5: two proposals share a ballot")
        n = len(lists[era])
        needed = -(-3 * n // 4) if ballot == FAST else n // 2 + 1  # the code's may be wrong
        if count >= needed and found.setdefault(ver, proposal) != proposal:
            raise Violation(f"agreement: two proposals are chosen for version {ver}")
    tags = [proposal.value[:1] for proposal in found.values() if proposal.value]
    if len({*tags}) < len(tags):
        raise Violation("R7: what one call wrote is chosen at two versions")
    return found


def check_beliefs(key: Key, found: Chosen) -> None:
    """Check that an acceptor believes only what is chosen.

    Raises:
        Violation: it believes something else.
    """
    for ver in key.chosen:
        if key.register(ver).chosen != found.get(ver):
            raise Violation(f"R8: an acceptor believes a choice for version {ver} that nobody made")


def known_before(wish: Wish, found: Chosen) -> int:
    """Return what a call must respect of all that is chosen when it begins, as a number.

    For a read of one version, that is 1 if the version is chosen, else 0. For a call about the
    latest version, it is the version after the latest one that is chosen. Else it is 0.
    """
    if isinstance(wish, Get):
        return int(wish.ver in found)
    is_free = isinstance(wish, Set | Move) and not isinstance(wish, Exclusive)
    return 0 if is_free else max(found, default=-1) + 1


def check_result(user: User, found: Chosen) -> None:
    """Check what a call has returned. ``found`` is what is chosen by now.

    Raises:
        Violation: it must not return that.
    """
    if isinstance(user, Writer):
        _check_writer(user, found)
    else:
        _check_other(user, found)


def _check_writer(user: Writer, found: Chosen) -> None:
    ver, result = user.write.ver, user.result
    if isinstance(result, Indeterminate):
        return
    if isinstance(result, Latest) and found.get(ver) != result.proposal:
        raise Violation("a call returned what is not chosen")
    if isinstance(result, Compacted):
        _check_compacted(ver, result, found)
    if user.is_skipped and (user.was_chosen or max(found, default=-1) <= ver):
        raise Violation("R11: a version is said to be skipped, and is not")
    if not user.has_won:
        won = found.get(ver)
        has_won = won and won.value == user.tag and won.id.serial <= user.last_serial
        if has_won and not user.was_heard and not user.is_written_off:
            if isinstance(result, Denied):
                raise Violation("R7: a call said that nothing was written, and it was")
            raise Violation("R11: a set was told that it has lost, and it won")
    elif result.proposal.value != user.tag:
        raise Violation("R11: a set took the value of another for its own")
    elif user.was_heard:
        raise Violation("R11: two calls are told of one win")
    elif ver < user.lowest:
        raise Violation(f"R7: a set has won {ver}, and {user.lowest - 1} was chosen before")


def _check_compacted(ver: int, result: Compacted, found: Chosen) -> None:
    if found.get(result.latest) != result.proposal or result.latest <= ver:
        raise Violation("R9: a call was told a latest version that is none")


def _check_other(user: User, found: Chosen) -> None:
    match user.wish, user.result:
        case Move(), None:
            pass
        case _, Denied():
            if _has_written(user, found):
                raise Violation("R7: a call said that nothing was written, and it was")
        case (Set() | Get()) as wish, Compacted() as dropped:
            _check_compacted(wish.ver, dropped, found)
        case ((Get() | Find() | Replace()), None):
            if user.before:
                raise Violation("R6: a read found nothing, though something was chosen before")
        case _, Latest(ver, proposal):
            if found.get(ver) != proposal:
                raise Violation("a call returned what is not chosen")
            _check_latest(user, ver, proposal, found)
        case ((Set() | Put() | Update()), Indeterminate()):
            pass  # it cannot tell
        case _:
            raise Violation(f"{user.wish} returned {user.result}")


def check_appends(users: Iterable[User], found: Chosen) -> None:
    """Check that no put is written too low, whatever it returns. Only ballot 0 allows that.

    Raises:
        Violation: one is.
    """
    for user in users:
        earlier = {ver: proposal for ver, proposal in found.items() if ver < user.before}
        if isinstance(user.wish, Put | Update) and _has_written(user, earlier):
            raise Violation("R7: a put is written below what was chosen before")


def _has_written(user: User, found: Chosen) -> bool:
    tags = [(proposal.value or b"")[:1] for proposal in found.values()]
    own = isinstance(user.wish, Expire) and user.call and user.call.known  # it has no tag
    return user.tag in tags or bool(own and to_latest(own) in found.items())


def _check_latest(user: User, ver: int, proposal: Proposal, found: Chosen) -> None:
    before = user.before
    match user.wish:
        case Find() | Create() if proposal.value is None or proposal.value[:1] != user.tag:
            if _has_written(user, found):
                raise Violation("R7: a call said that nothing was written, and it was")
            if ver < before - 1:
                raise Violation(f"R6: a read returned {ver}, and {before - 1} was chosen before")
        case Put() | Update():
            assert proposal.value is not None
            if ver < before:
                raise Violation(f"R7: a put returned {ver}, and {before - 1} was chosen before")
            if proposal.value[:1] != user.tag:
                raise Violation("R7: a put took the proposal of another for its own")
            if isinstance(user.wish, Update):
                last = found.get(ver - 1)
                if proposal.value[1:] != ((last and last.value) or b""):
                    raise Violation("an update did not compute its value from the version before")
