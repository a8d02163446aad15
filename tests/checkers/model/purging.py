"""An exhaustive model of purging: see :mod:`paxoskv.paxos.purging`.

It has one key and three members. Keys share only the version of their range, which is therefore
chosen freely here.

- Messages are slow: a request that was ever sent may reach a member at any later time, or never.
- Clients pause. A writer starts from *any* version that was ever chosen, as from an old cache, and
  makes a plain ``set`` of the next one, at ballot 0 or with both phases. A reader gets its two
  replies at any two times. The coordinator may stop for ever at any point, or abort its step.
- A member applies a decision's Purge only if it is frozen for that range. It may do so in slices,
  and so have purged the key long before it thaws.
- Members crash. With all safeguards, a restarted member has all that it has ever told anybody, so a
  crash is a pause.
- Members are replaced, one or two at a time. The handover reads two old members and teaches two
  new ones. The third misses the change, and votes all the same, even if it is an empty newcomer.
- A member is filled from any other while it votes. It gets the purged range and the key separately,
  and the range may be out of date when it arrives.

Two things are taken as atomic, because they are proved elsewhere: the Paxos instance that decides a
step, and the handover.
"""

from __future__ import annotations

import sys
from collections import deque
from itertools import combinations
from typing import NamedTuple

PURGED = "purged"  # the tombstone that a step chooses; the names of the others begin with "del"
UNWRITTEN = -1, "del"  # the latest version and value of a key without any

SAFEGUARDS = {
    "version": ("deleted", "a forgotten key reads as deleted at the version of its range"),
    "hold-writes": ("deleted", "a frozen member holds back Prepare and Accept"),
    "hold-reads": ("reads", "a frozen member holds back Find"),
    "durable": ("deleted", "a freeze is on disk before its reply"),
    "decide": ("deleted", "a member thaws only once the step is decided"),
    "keep": ("new", "a kept key gets a record on every member"),
    "range-first": ("new", "the range reaches the disk no earlier than the kept keys"),
    "erase-first": ("once kept", "a key is erased no earlier than its range rises"),
    "above": ("deleted", "the range's version is strictly above each forgotten tombstone"),
    "promises": ("deleted", "a mere promise keeps a key"),
    "known": ("deleted", "a key is kept unless every member knows its tombstone"),
    "all": ("two steps", "every member is frozen, not just a majority"),
    "repeat": ("two steps", "an aborted step repeats the previous decision"),
    "drop": ("two steps", "a Purge stays in the decision while a member is frozen for it"),
    "lookup": ("reads", "a scan looks up a key that only some pages list"),
    "hold-listing": ("replaced", "a frozen member holds back the listing of a handover"),
    "hand-ranges": ("replaced", "a handover copies the purged ranges"),
    "hand-kept": ("live, replaced", "a copied range exempts the keys that its source has"),
    "hand-from-all": ("replaced twice", "a handover copies the ranges of every old participant"),
    "hand-to-all": ("replaced twice", "a handover copies ranges also to members that stay"),
    "hand-floors": ("replaced", "a handover copies the floor of a forgotten key with a promise"),
}
"""For each safeguard, a scenario that goes wrong without it, and its rule."""


class Scenario(NamedTuple):
    """What may happen.

    Attributes:
        known: how many versions of ``history`` each member knows at first.
        versions: the choices for the range's version; 2 more in each further step.
        changes: how often members may be replaced.
        fills: whether members are filled after a change.
        version: that of the range at first.
    """

    known: tuple[int, ...]
    history: tuple[str, ...]
    versions: tuple[int, ...]
    writers: int = 1
    steps: int = 1
    reader: bool = False
    changes: int = 0
    fills: bool = False
    version: int = -1


_DELETED = "old", "del"
SCENARIOS = {
    "new": Scenario((0, 0, 0), (), (0, 1)),
    "deleted": Scenario((2, 2, 1), _DELETED, (1, 2, 3)),
    "live": Scenario((1, 1, 0), ("old",), (1, 3)),
    "once kept": Scenario((2, 2, 2), _DELETED, (3,), writers=0, version=0),
    "reads": Scenario((2, 2, 1), _DELETED, (3,), writers=0, reader=True),
    "two steps": Scenario((2, 2, 2), _DELETED, (3,), writers=0, steps=2),
    "live, replaced": Scenario((1, 1, 0), ("old",), (3,), writers=0, changes=2, fills=True),
    "replaced twice": Scenario((2, 2, 2), _DELETED, (3,), writers=0, changes=2, fills=True),
}
LARGE_SCENARIOS = {
    "live, two steps": Scenario((1, 1, 1), ("old",), (2,), steps=2),
    "replaced": Scenario((2, 2, 2), _DELETED, (3,), changes=1),
    "reads and writes": Scenario((2, 2, 1), _DELETED, (3,), reader=True),
    "two steps and writes": Scenario((2, 2, 2), _DELETED, (3,), steps=2),
    "filled under writes": Scenario((0, 0, 0), (), (1,), changes=1, fills=True),
    "duel": Scenario((2, 2, 2), _DELETED, (3,), writers=2),
}


class Register(NamedTuple):
    ver: int
    promised: int = 0
    ballot: int = -1
    vote: str = ""
    chosen: str = ""


class Member(NamedTuple):
    """What a member has on disk, and its replies so far. With those, members can be sorted."""

    record: tuple  # the key's floor and its registers, or ()
    promises: tuple  # for each writer, its promise or ()
    votes: tuple  # for each writer, whether it has voted
    version: int = -1  # of the range
    frozen: int = 0  # the step for which it is frozen
    done: int = 0  # the last step for which it has thawed
    listing: tuple = ()  # its reply to the current Freeze
    asked: bool = False  # whether the reader has its reply


class Writer(NamedTuple):
    phase: str = "idle"  # then "prepare", "accept", and "chosen" or, if its epoch ends, "over"
    ver: int = 0
    ballot: int = 0
    own: str = ""
    value: str = ""


class State(NamedTuple):
    members: tuple[Member, ...]
    writers: tuple[Writer, ...]
    chosen: tuple  # the truth: pairs of a version and its proposal
    steps: tuple = ()  # for each step that has begun, whether its range has the key
    verdict: tuple = ()  # the key's reach in the listings, and whether it may be forgotten
    decided: tuple = ()  # for each step, the range's version and whether the key is kept, or ()
    first: tuple = ()  # the latest version when the reader began, and its stale first reply
    changes: int = 0
    first_step: int = 1  # of the current epoch
    copied: tuple = ()  # a range that is on its way to a member that is being filled
    wrong: str = ""


def is_tombstone(value):
    return value == PURGED or value.startswith("del")


def put(items, index, item):
    return (*items[:index], item, *items[index + 1 :])


def with_member(state, index, member):
    return state._replace(members=put(state.members, index, member))


def with_writer(state, index, writer):
    return state._replace(writers=put(state.writers, index, writer))


def latest(state):
    return max(state.chosen, default=UNWRITTEN)


# --- One member ------------------------------------------------------------------------


def key_of(member):
    """Return the key's floor and registers. Without a record, the range's version decides."""
    if member.record or member.version < 0:
        return member.record or (0, ())
    return member.version, (Register(member.version, chosen=PURGED),)


def register(member, ver):
    return next((each for each in key_of(member)[1] if each.ver == ver), Register(ver))


def store(member, new, *, is_floor=False):
    floor, registers = key_of(member)
    if new.ver < floor:
        return member
    floor = new.ver if is_floor else floor
    others = [each for each in registers if floor <= each.ver != new.ver]
    return tidy(member._replace(record=(floor, (*sorted([*others, new]),))))


def tidy(member):
    """Erase a record that says no more than the range."""
    erased = member._replace(record=())
    return erased if member.version >= 0 and key_of(erased) == member.record else member


def top(member):
    """Return the highest version with a vote or known as chosen, and its value."""
    seen = [(each.ver, each.chosen or each.vote) for each in key_of(member)[1]]
    return max([each for each in seen if each[1]], default=UNWRITTEN)


def listing(member, off):
    """Return the highest version with a register, and whether that is a known tombstone."""
    registers = [each for each in key_of(member)[1] if off != "promises" or any(each[3:])]
    return (registers[-1].ver, is_tombstone(registers[-1].chosen)) if registers else (-1, True)


def apply(member, purged, off):
    """Give a kept key a record, or else delete it at the range's version; and raise the range."""
    version, is_kept = purged
    if version < 0:
        return member
    if not is_kept:
        member = store(member, Register(version, chosen=PURGED), is_floor=True)
    elif off != "keep":
        member = member._replace(record=key_of(member))
    member = tidy(member._replace(version=max(member.version, version)))
    return member._replace(version=-1) if off == "version" else member


def is_frozen(state, member):
    return bool(member.frozen) and state.steps[member.frozen - 1]


# --- Clients ---------------------------------------------------------------------------


def choose(state, ver, value):
    truth = dict(state.chosen)
    if truth.get(ver, value) != value:
        return state._replace(wrong=f"version {ver} has two values: {truth[ver]} and {value}")
    if ver not in truth and any(at > ver and each == PURGED for at, each in truth.items()):
        return state._replace(wrong=f"a write of version {ver} is acknowledged, and lost")
    return state._replace(chosen=(*sorted({**truth, ver: value}.items()),))


def writing(state, off):
    for w, writer in enumerate(state.writers):
        if writer.phase != "idle":
            for m in range(len(state.members)):
                yield from delivering(state, w, m, off)
            continue
        for ver, value in (UNWRITTEN, *state.chosen):
            own = f"new{w}" if is_tombstone(value) else f"del{w}"
            what = f"client {w} knows version {ver}, and sets {ver + 1} to {own}"
            yield what, with_writer(state, w, Writer("prepare", ver + 1, w + 1, own))
            fast = Writer("accept", ver + 1, 0, own, own)
            yield f"{what} at ballot 0", with_writer(state, w, fast)
        return  # the writers are alike, so they may as well begin in order


def delivering(state, w, m, off):
    """Let a request of a writer reach a member, also long after the writer has moved on."""
    writer, member = state.writers[w], state.members[m]
    phase, ver, ballot, own, value = writer
    before = register(member, ver)
    if ver < key_of(member)[0] or before.chosen or phase == "over" or ballot < before.promised:
        return
    if is_frozen(state, member) and off != "hold-writes":
        return
    if ballot and not member.promises[w]:
        new = store(member, before._replace(promised=ballot))
        promise = (before.ballot, before.vote) if phase == "prepare" else ()
        after = with_member(state, m, new._replace(promises=put(member.promises, w, promise)))
        got = sorted(each.promises[w] for each in after.members if each.promises[w])
        if len(got) == 2:
            at, vote = got[1]
            adopted = vote if at > 0 or (at == 0 and got[0] == got[1]) else own
            members = [each._replace(promises=put(each.promises, w, ())) for each in after.members]
            after = after._replace(members=(*members,))
            after = with_writer(after, w, writer._replace(phase="accept", value=adopted))
        yield f"a member promises version {ver} to client {w}", after
    if value and before.ballot != ballot:
        new = store(member, Register(ver, ballot, ballot, value))
        after = with_member(state, m, new._replace(votes=put(member.votes, w, phase == "accept")))
        if sum(each.votes[w] for each in after.members) == (2 if ballot else 3):
            members = [each._replace(votes=put(each.votes, w, False)) for each in after.members]
            after = with_writer(after, w, writer._replace(phase="chosen"))
            after = choose(after._replace(members=(*members,)), ver, value)
        yield f"a member votes for {value} at version {ver}", after


def learning(state):
    """Let a Commit arrive, however late. A frozen member takes it too."""
    for ver, value in state.chosen:
        for m, member in enumerate(state.members):
            if ver >= top(member)[0] and not register(member, ver).chosen:
                learned = store(member, Register(ver, chosen=value))
                yield f"a member learns version {ver}", with_member(state, m, learned)


def reading(state, off):
    """Let the reader begin, and get a first reply. Only a stale one can lead to a wrong result."""
    for m, member in enumerate(state.members):
        if top(member)[0] < latest(state)[0]:
            can_find = not is_frozen(state, member) or off == "hold-reads"
            first = latest(state), top(member), bool(member.record), can_find
            after = with_member(state, m, member._replace(asked=True))
            yield f"a reader is told {top(member)}", after._replace(first=first)


# --- The steps of a purge --------------------------------------------------------------


def forget(state, version, off):
    """Account for a decided step that forgets the key: a tombstone is now chosen."""
    ver, value = latest(state)
    if not is_tombstone(value):
        return state._replace(wrong=f"the value of version {ver} is purged")
    # Without most other safeguards, these two go wrong as well. Look for the worse harm there.
    if off in ("", "known") and not all(is_tombstone(top(each)[1]) for each in state.members):
        return state._replace(wrong="a backup of a frozen member's directory has the purged value")
    for writer in state.writers if off in ("", "promises") else ():
        if writer.phase == "accept" and writer.ballot and ver < writer.ver <= version:
            return state._replace(wrong="a write in phase 2 can never learn that it has failed")
    return choose(state, version, PURGED)


def is_purge_awaited(state):
    """Return whether a member is still frozen for the step that has chosen the latest Purge."""
    step = state.decided.index(state.decided[-1]) + 1
    return any(each.frozen == step for each in state.members)


def coordinating(state, scenario, off):
    n, count = len(state.steps), len(state.decided)
    unasked = state._replace(members=(*(each._replace(listing=()) for each in state.members),))
    if n == count < scenario.steps:
        for has_key in (True, False) if n else (True,):
            what = f"step {n + 1} begins, for {'this' if has_key else 'another'} range"
            yield what, unasked._replace(steps=(*state.steps, has_key), verdict=())
    if count < n:
        last = state.decided[-1] if count and off != "repeat" else ()
        yield f"somebody aborts step {n}", state._replace(decided=(*state.decided, last))
    if 0 < count < n and (off == "drop" or not is_purge_awaited(state)):
        yield f"step {n} drops the last Purge", state._replace(decided=(*state.decided, ()))
    listings = [each.listing for each in state.members if each.listing]
    if len(listings) >= (2 if off == "all" else 3):
        reach, is_deleted = max(listings)
        verdict = reach, is_deleted and (len({*listings}) == 1 or off == "known")
        yield f"{len(listings)} listings arrive", unasked._replace(verdict=verdict)
    if not state.verdict or count == n:
        return
    if not state.steps[-1]:
        yield f"step {n} is decided", state._replace(verdict=(), decided=(*state.decided, ()))
        return
    reach, is_deleted = state.verdict
    for version in [each + 2 * (n - 1) for each in scenario.versions]:
        if version >= max(each.version for each in state.members):
            is_kept = not (is_deleted and reach < version + (off == "above"))
            what = f"step {n} is decided: version {version}, {'keep' if is_kept else 'forget'}"
            after = state._replace(verdict=(), decided=(*state.decided, (version, is_kept)))
            yield what, after if is_kept else forget(after, version, off)


def freezing(state, off):
    n, count = len(state.steps), len(state.decided)
    last = state.decided[-1] if count else ()  # earlier decisions may have been dropped
    for m, member in enumerate(state.members):
        if last and (applied := apply(member, last, off)) != member:
            yield "a member applies the latest Purge", with_member(state, m, applied)
        if not member.frozen:
            for step in range(max(member.done + 1, state.first_step), n + 1):
                is_awaited = step == n > count and not state.verdict
                reply = listing(member, off) if is_awaited else member.listing
                frozen = member._replace(frozen=step, listing=reply)
                yield f"a member freezes for step {step}", with_member(state, m, frozen)
            continue
        thawed = member._replace(frozen=0, done=max(count, member.frozen))
        if off == "durable":
            yield "a frozen member restarts", with_member(state, m, member._replace(frozen=0))
        if off == "decide":
            yield "a member has waited long enough, and thaws", with_member(state, m, thawed)
        if count < member.frozen:
            continue
        after = apply(thawed, last, off) if last and is_frozen(state, member) else thawed
        yield "a member applies the latest decision, and thaws", with_member(state, m, after)
        if off in ("range-first", "erase-first"):
            part = {"version": after.version} if off == "range-first" else {"record": after.record}
            torn = member._replace(**part)
            yield "a member crashes while it applies the decision", with_member(state, m, torn)


# --- Changes of the members ------------------------------------------------------------


def range_of(source, off):
    return source.version, bool(source.record) and off != "hand-kept"


def copy_key(state, source, member, off=""):
    """Teach a member the chosen versions that a source has a register for, and the floor."""
    if not source.record or (off == "hand-floors" and top(source)[1] == PURGED):
        return member  # in the second case, no vote log names the key
    (floor, registers), truth = source.record, dict(state.chosen)
    for ver, _, _, vote, chosen in registers:
        if (vote or chosen) and ver in truth:
            member = store(member, Register(ver, chosen=truth[ver]), is_floor=ver == floor)
    return member


def hand_over(state, sources, member, off, *, stays):
    if off != "hand-ranges" and not (stays and off == "hand-to-all"):
        for source in sources[: 1 if off == "hand-from-all" else None]:
            member = apply(member, range_of(source, off), off)
    for source in sources:
        member = copy_key(state, source, member, off)
    return member


def in_next_era(member, empty):
    """Make a member's votes void, and forget its replies."""
    if member.record:
        floor, registers = member.record
        registers = [each if each.chosen else Register(each.ver) for each in registers]
        member = member._replace(record=(floor, (*registers,)))
    return member._replace(promises=empty.promises, votes=empty.votes, listing=(), asked=False)


def replacing(state, off):
    empty = empty_member(len(state.writers))
    writers = [each if each.phase == "idle" else Writer("over") for each in state.writers]
    after = state._replace(writers=(*writers,), first=(), copied=(), changes=state.changes + 1)
    after = after._replace(first_step=len(state.steps) + 1)
    thawed = [each for each in state.members if not each.frozen or off == "hold-listing"]
    for sources in dict.fromkeys(combinations(thawed, 2)):
        newcomer = empty, hand_over(state, sources, empty, off, stays=False)
        old = [in_next_era(each, empty) for each in state.members]
        stayers = [(each, hand_over(state, sources, each, off, stays=True)) for each in old]
        for count in 1, 2:
            for staying in dict.fromkeys(combinations(stayers, 3 - count)):
                for absent in range(3):
                    pairs = enumerate([*staying, *[newcomer] * count])
                    members = [before if m == absent else taught for m, (before, taught) in pairs]
                    who = "a member that stays" if absent < len(staying) else "a newcomer"
                    what = f"{count} of the members are replaced, and {who} misses that"
                    yield what, after._replace(members=(*members,))


def filling(state, off):
    for m, member in enumerate(state.members):
        if not state.copied and member.version >= 0:
            yield "a member lists its range", state._replace(copied=range_of(member, off))
        if state.copied:
            after = with_member(state, m, apply(member, state.copied, off))
            yield "a member gets that range", after._replace(copied=())
        for source in state.members:
            yield "a member copies the key", with_member(state, m, copy_key(state, source, member))


# --- The search ------------------------------------------------------------------------


def violation(state, off):
    truth = dict(state.chosen)
    for member in state.members:
        for each in key_of(member)[1]:
            if each.chosen and truth.get(each.ver) != each.chosen:
                return f"a member calls the key deleted at version {each.ver}, which is not chosen"
        if state.first and not member.asked and (wrong := wrong_read(state, member, off)):
            return wrong
    purged = max([ver for ver, value in state.chosen if value == PURGED], default=0)
    if sum(key_of(each)[0] < purged and not is_frozen(state, each) for each in state.members) > 1:
        return f"a quorum would vote for a version below {purged} again"
    return state.wrong


def wrong_read(state, member, off):
    """Return what is wrong if a member gives the reader's second reply now."""
    (least, true_value), first, is_listed, can_find = state.first
    ver, _ = max(first, top(member))
    if can_find and (not is_frozen(state, member) or off == "hold-reads") and ver < least:
        return f"a read returns version {ver} after {least}"
    listed = [first] * is_listed + [top(member)] * bool(member.record)
    if len(listed) != 1 or off == "lookup":  # scans are never held back
        ver, value = max(listed, default=UNWRITTEN)
        if ver < least and not (is_tombstone(value) and is_tombstone(true_value)):
            return f"a scan returns {value} at version {ver}, after {true_value} at {least}"
    return ""


def successors(state, scenario, off):
    yield from writing(state, off)
    yield from learning(state)
    yield from coordinating(state, scenario, off)
    yield from freezing(state, off)
    if state.changes < scenario.changes:
        yield from replacing(state, off)
    if state.changes and scenario.fills:
        yield from filling(state, off)
    if scenario.reader and not state.first:
        yield from reading(state, off)


def empty_member(writers):
    return Member((), ((),) * writers, (False,) * writers)


def explore_purging(scenario, off=""):
    """Explore a scenario, without the safeguard ``off``.

    Returns:
        All states that were seen; and the shortest story that goes wrong, or None.
    """
    registers = [Register(ver, chosen=value) for ver, value in enumerate(scenario.history)]
    records = sorted((0, (*registers[:n],)) if n else () for n in scenario.known)
    empty = empty_member(scenario.writers)
    members = [empty._replace(record=each, version=scenario.version) for each in records]
    start = State((*members,), (Writer(),) * scenario.writers, (*enumerate(scenario.history),))
    before, queue = {start: None}, deque([start])
    while queue:
        state = queue.popleft()
        for what, unsorted in successors(state, scenario, off):
            after = State((*sorted(unsorted.members),), *unsorted[1:])
            if after in before:
                continue
            before[after] = state, sys.intern(what)
            queue.append(after)
            if wrong := violation(after, off):
                story = [wrong]
                while before[after]:
                    after, what = before[after]
                    story.append(what)
                return before.keys(), "\n".join(reversed(story))
    return before.keys(), None
