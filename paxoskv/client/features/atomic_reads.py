"""``get_many``: reads many keys, and never shows half of a transaction (rule R14).

A *pass* reads each key once; see :mod:`.many`.

All rests on one fact: **a transaction commits only if it has staged all its values before any of
its intents has a successor.** So if one pass shows a transaction on some key, the next pass finds
it on all its keys, or at least its intent. That takes up to three passes:

1. The first only marks a version of each key. Any transaction below these marks is whole in the
   second pass.
2. The second waits for its intents, and is the *base* of the result. Then the versions since the
   marks are read. If none is an intent, the base is the result.
3. Otherwise those intents name the only transactions that the base may show in part. A third pass,
   with the versions since the base, finds their other intents, and each key moves past these. It
   may thereby move past an earlier transaction, which is completed in the same way. That one has
   also ended before the third pass began, so no fourth is needed.

The call begins again if it needs a version that is dropped. To tell plain writes from intents, it
needs no value, only the winner that a member remembers: see :data:`.STAGED_SERIALS`.

A purge may remove a key that has come and gone between two passes, and has linked two transactions.
So the call also begins again if its keys are purged while transactions run there.

Cached versions serve as the marks, unless they are too old. One pass is also enough if it is a
:class:`.Page` of one moment, or if there has been no transaction (:data:`.FIRST_PAUSE_TTL`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, TypeAlias, TypeVar

import trio

from paxoskv import leases
from paxoskv._base.tasks import both, map_concurrently
from paxoskv.client.client import Client
from paxoskv.intents import (
    FIRST_PAUSE_TTL,
    PAUSE_KEY,
    STAGED_SERIALS,
    intent_of,
    is_intent,
    keys_with_intents,
    written_at,
)
from paxoskv.limits import MAX_COLUMN_KEYS, MAX_KEY_BYTES
from paxoskv.paxos.messages import NO_TOP, Compacted, Proposal
from paxoskv.paxos.operation import (
    PROPOSER,
    SERIAL,
    VALUE,
    VERSION,
    Known,
    next_version,
    to_known,
    value_of,
)
from paxoskv.paxos.purging import is_purged

from .many import BYTES_PER_LOOK_UP, Pass, Scanning, is_worth_a_page, joined, read_keys, read_pass

_T = TypeVar("_T")

_Steps: TypeAlias = dict[str, list[Known] | None]
"""The versions of the keys that have changed between two passes; None: some are unknown."""

_MAX_GAP: Final = 1024  # versions between two passes; so many reads take one round trip
_MAX_SKIPS: Final = 4  # versions in a larger gap; each takes a round trip
_DROPPED: Final = b""  # stands for the value of a version of which only the winner is known
_TOO_BUSY: Final = "keys that are purged or compacted before it can check them for transactions"


async def has_transactions(client: Client) -> bool:
    """Return whether any transaction may have written a key so far."""
    if client.newest_known(PAUSE_KEY):
        return True
    return bool(await client.look_up("get", PAUSE_KEY, await client.begin(), waits=False))


async def before_transactions(client: Client, read: Callable[[], Awaitable[_T]]) -> tuple[_T, bool]:
    """Return the result of a read, and whether it has ended before any transaction committed."""
    valid_until = leases.now() + leases.RELIABLE * FIRST_PAUSE_TTL
    found, has_any = await both(read, partial(has_transactions, client))
    return found, not (has_any or await _has_had_first(client, valid_until))


async def _has_had_first(client: Client, valid_until: float) -> bool:
    """Return whether the first transaction has come, given that none commits before some time."""
    return leases.now() > valid_until and await has_transactions(client)


async def read_many(client: Client, keys: list[str], scan: Scanning | None = None) -> Pass:
    """Read distinct full keys, and those that ``scan`` finds, with whole transactions.

    The errors are those of :meth:`.Client.get`, and of ``scan``.
    """
    read = partial(read_pass, client, keys, scan)
    if scan is None and len(keys) < 2:
        return await _past_intents(client, await read())
    if client.newest_known(PAUSE_KEY):
        marks = Pass(zip(keys, map(client.newest_known, keys), strict=True))
        base = await read()
        is_marked = scan is None and sum(_cost(marks[k], base[k]) for k in keys) <= _MAX_GAP
    else:
        base, may_be_torn = await _read_with_pause(client, keys, scan)
        if not may_be_torn:
            return base
        is_marked = False
    if not (is_marked or base.is_of_one_moment):
        marks, base = base, await read()
    deadline = await client.begin()
    while not base.is_of_one_moment:
        has_intents = any(is_intent(value_of(each)) for each in base.values())
        base = await _past_intents(client, base)
        is_purging, since_marks = _shows_purge(marks, base), partial(_steps, client, marks, base)
        if has_intents or is_purging:  # the third pass is needed anyway, so it begins at once
            earlier, marks = await both(since_marks, read)
        elif earlier := await since_marks():
            marks = await read()
        else:
            base.is_of_one_moment = base == marks
            break
        if marks.is_of_one_moment:
            return marks
        later = await _steps(client, base, marks)
        if not (later or earlier):
            break
        if not (is_purging or _shows_purge(base, marks)):
            is_whole = not later or len(earlier | later) == 1  # a half needs two keys
            if is_whole or await _complete(client, base, earlier, later):
                break
        if trio.current_time() >= deadline.at:
            raise client.rounds.timeouts.too_late("get_many", deadline, _TOO_BUSY)
        base = await read()
    return base


async def _read_with_pause(
    client: Client, keys: list[str], scan: Scanning | None
) -> tuple[Pass, bool]:
    """Make a pass, and ask in its last batch whether there is a transaction that it may show."""
    cut = max(len(keys) - 1, 0) // MAX_COLUMN_KEYS * MAX_COLUMN_KEYS
    head, keys = [await read_pass(client, keys[:cut])] if cut else [], keys[cut:]
    valid_until = leases.now() + leases.RELIABLE * FIRST_PAUSE_TTL
    rights, all_keys = client.cluster.rights, [*keys, PAUSE_KEY]
    # Only a client that may read all keys gets the pause in the same page as its own.
    fits_page = len(keys) < MAX_COLUMN_KEYS and (rights is None or rights.may_read(""))
    is_shared = scan is None and (fits_page or not is_worth_a_page(client, all_keys))
    if is_shared and PAUSE_KEY not in keys:
        last = await read_keys(client, all_keys)
        has_any = last.pop(PAUSE_KEY) is not None
    else:
        read = partial(read_pass, client, keys, scan)
        last, has_any = await both(read, partial(has_transactions, client))
    found = joined([*head, last])
    if found.is_of_one_moment:
        return found, False
    if has_any or keys_with_intents(found):
        return found, True
    return found, await _has_had_first(client, valid_until)


def _cost(old: Known | None, new: Known | None) -> int:
    """Return how many reads the versions between two take. One of a large value counts more."""
    between = max(next_version(new) - next_version(old) - 1, 0)
    return between * (1 + len(value_of(new) or b"") // BYTES_PER_LOOK_UP)


async def _past_intents(client: Client, found: Pass) -> Pass:
    """Replace each intent by a later version."""
    deadline = await client.begin()
    held = [(key, each) for key, each in found.items() if each and is_intent(each[VALUE])]

    async def replace(item: tuple[str, Known]) -> None:
        found[item[0]] = await client.past_intents("get", *item, deadline)

    if held:
        await map_concurrently(replace, held)
    return found


def _shows_purge(old: Pass, new: Pass) -> bool:
    """Return whether a key may have been purged between two passes.

    A listed key then has the purge's tombstone. One of a prefix is gone, if it was ever seen.
    """
    if new.purges - old.purges or old.keys() - new.keys():
        return True
    purged = (key for key, each in new.items() if each and is_purged(each))
    return any(old.get(key) != new[key] for key in purged)


async def _steps(client: Client, old: Pass, new: Pass) -> _Steps:
    """Return the versions of each key that may have had a transaction between two passes."""
    changed = [key for key in old | new if old.get(key) != new.get(key)]
    steps = await map_concurrently(partial(_versions, client, old, new), changed)
    return {
        key: versions
        for key, versions in zip(changed, steps, strict=True)
        if versions is None or _transactions_in(versions)
    }


async def _versions(client: Client, old: Pass, new: Pass, key: str) -> list[Known] | None:
    """Return a key's versions up to the second pass: those after the first, and an intent there."""
    first, last = old.get(key), new.get(key)
    if last is None or is_purged(last):
        return None if value_of(first) else []
    # A key that is new under a purged prefix begins above the tombstone of its range.
    purged = await _purged_at(client, key) if new.purges and key not in old else NO_TOP
    if purged is None or purged >= last[VERSION]:
        return None
    start = max(next_version(first), purged)
    versions = [last]
    while versions[-1][VERSION] - start > _MAX_GAP:  # sets may have skipped most of them
        below = await client.find(key, versions[-1][VERSION])
        if below is None or len(versions) > _MAX_SKIPS:
            return None
        if below.ver < start:
            start = versions[-1][VERSION]
        else:
            versions.append(to_known(*below))
    between = range(versions[-1][VERSION] - 1, start - 1, -1)
    read = await map_concurrently(partial(client.read, key, names_latest=False), between)
    for ver, chosen in zip(between, read, strict=True):
        if isinstance(chosen, Proposal):
            versions.append(to_known(ver, chosen))
        elif isinstance(chosen, Compacted) and chosen.winner is not None:
            versions.append((ver, *chosen.winner, _DROPPED))
        elif isinstance(chosen, Compacted) and ver != purged:
            return None
    if versions[-1][VERSION] == purged and not is_purged(versions[-1]):
        return None  # the purge has kept this key, because a write had begun
    return [*([first] if first and is_intent(first[VALUE]) else []), *reversed(versions)]


async def _purged_at(client: Client, key: str) -> int | None:
    """Return the range version of a key, by reading an unused key beside it. None: that failed."""
    if len(key.encode()) == MAX_KEY_BYTES:
        return None
    beside = await client.look_up("get", key + "\0", await client.begin(), waits=False)
    return next_version(beside) - 1 if beside is None or is_purged(beside) else None


def _transaction_of(known: Known) -> object:
    """Return what names the transaction, if a version is one of its several staged values."""
    if known[SERIAL] in STAGED_SERIALS:
        return known[PROPOSER], known[SERIAL]
    intent = intent_of(known[VALUE])  # 0.16.0 marks no serial, so the record must do
    return next(iter(intent.links.items()), None) if intent else None


def _transactions_in(versions: Iterable[Known]) -> set[object]:
    return {*map(_transaction_of, versions)} - {None}


async def _complete(client: Client, base: Pass, earlier: _Steps, later: _Steps) -> bool:
    """Move the base past each transaction that it shows. Return False if too little is known."""
    if None in earlier.values() or None in later.values():
        return False
    shown = _transactions_in(each for versions in earlier.values() for each in versions or ())
    ahead = {key: versions for key, versions in later.items() if versions}

    async def move(key: str) -> bool:
        versions = ahead[key]
        at = max(at for at, each in enumerate(versions) if _transaction_of(each) in shown)
        outcome = await _outcome(client, key, *versions[at : at + 2])
        intent = intent_of(versions[at][VALUE])
        if outcome is None:
            return False
        is_undone = written_at(outcome) < outcome[VERSION]
        if is_undone or (intent and outcome[VALUE] == intent.before != intent.after):
            del versions[at]
            return True
        if intent is None or outcome[VALUE] != intent.after:  # dropped, or taken by a blind set
            return False
        base[key], ahead[key] = outcome, versions[at + 2 :]
        shown.update(_transactions_in(versions[:at]))
        return True

    while behind := [key for key, versions in ahead.items() if _transactions_in(versions) & shown]:
        if not all(await map_concurrently(move, behind)):
            return False
    return True


async def _outcome(
    client: Client, key: str, intent: Known, following: Known | None = None
) -> Known | None:
    """Return the version after an intent, given the next one that was read. None: it is unknown."""
    ver = intent[VERSION] + 1
    following = following or await client.past_intents("get", key, intent, await client.begin())
    if following[VERSION] == ver:
        return following
    chosen = await client.read(key, ver, names_latest=False)
    return to_known(ver, chosen) if isinstance(chosen, Proposal) else None
