"""What must hold once all is healed, besides linearizability. Each check returns its problems.

A check that waits does so for ``patience`` seconds, which is generous so that a busy machine raises
no false alarm.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path

import trio

from paxoskv import KV
from paxoskv._base.tasks import map_concurrently
from paxoskv.client.links.link import Link
from paxoskv.paxos.messages import Chosen, Compacted, Instance, Read
from paxoskv.paxos.operation import VERSION
from tests.checkers.linearizability.history import WRITING, Event, Operation, Outcome

from .keys import FOREIGN, UNRECORDED
from .machines import JSON_LOG, PATIENCE, WATCHES, Acceptor, gist
from .reader import AT_A_TIME
from .scraper import fetch

MAX_EXAMPLES = 3
"""How many keys a problem names."""

MIN_CALLS = 10
"""How many writes, and how many reads, must be acknowledged during faults."""


def idleness(history: Iterable[Operation], faults: Sequence[tuple[float, float]]) -> list[str]:
    """Enough writes and reads have succeeded between the beginning and the end of some fault."""
    done = [each for each in history if each.outcome is Outcome.OK]
    calls = Counter(each.call for each in done if any(a < each.ended < b for a, b in faults))
    counts = {"writes": sum(calls[it] for it in WRITING), "reads": calls["get"] + calls["latest"]}
    return [
        f"only {count} {kind} were acknowledged during faults, so this run has checked too little"
        for kind, count in counts.items()
        if count < MIN_CALLS
    ]


def tracebacks(logs: Iterable[Path]) -> list[str]:
    """No process has logged a traceback."""
    texts = {log.name: log.read_bytes() for log in logs}
    return [
        f"a traceback in {name}: {gist(text)}"
        for name, text in texts.items()
        if b"Traceback (most recent call last)" in text
    ]


def malformed_logs(acceptors: Iterable[Acceptor]) -> list[str]:
    """Each line of a JSON log is an object with the four fields."""
    return [
        f"a malformed line in {each.log.name}: {line!r}"
        for each in acceptors
        if JSON_LOG in each.options and each.log.exists()
        for line in WATCHES.sub(b"", each.log.read_bytes()).splitlines()
        if not _is_record(line)
    ][:MAX_EXAMPLES]


def _is_record(line: bytes) -> bool:
    try:
        return json.loads(line).keys() == {"time", "level", "logger", "message"}
    except (ValueError, AttributeError):
        return False


async def leftover_watches(acceptors: Iterable[Acceptor], patience: float = PATIENCE) -> list[str]:
    """No acceptor holds a watch. Clients must still be connected, since closing clears theirs."""

    async def look() -> list[str]:
        counts = {each.log.stem: await each.watches() for each in acceptors}
        return [f"{name} holds {count} leftover watches" for name, count in counts.items() if count]

    return await _eventually_none(look, patience)


async def unready(acceptors: Iterable[Acceptor], patience: float = PATIENCE) -> list[str]:
    """Every member reports that it is ready."""

    async def look() -> list[str]:
        pages = {each.log.stem: await fetch(each, "/readyz") for each in acceptors}
        return [
            f"{name} does not become ready: {page}"
            for name, page in pages.items()
            if page is None or page.status != 200
        ]

    return await _eventually_none(look, patience)


async def unexpired(kv: KV, patience: float = PATIENCE) -> list[str]:
    """Every value with a TTL expires, and so does every lock."""

    async def look() -> list[str]:
        left = [entry async for entry in kv.scan() if entry.ttl is not None]
        return [f"it never expires: {entry}" for entry in left[:MAX_EXAMPLES]]

    return await _eventually_none(look, patience)


async def unlearned(kv: KV, patience: float = PATIENCE) -> list[str]:
    """Every member learns the latest version of every key, without the help of a client."""
    client, cluster = kv._client, kv._client.cluster
    latest: list[Instance] = []
    after: str | None = ""
    while after is not None:
        page, after = await client.page("", after)
        latest += [
            Instance(key, each[VERSION]) for key, each in page.items() if isinstance(each, tuple)
        ]
    left = {
        (link, instance): f"{link.reached} does not learn {instance}"
        for link in cluster.members()
        for instance in latest
    }
    limit = trio.CapacityLimiter(AT_A_TIME)  # links keep their latency after the healing

    async def knows(link: Link, instance: Instance) -> bool:
        async with limit:
            response = await cluster.ask(link, [Read(instance)], cluster.epoch.number)
        return isinstance(response.last_reply, Chosen | Compacted)

    async def wait_until_known(question: tuple[Link, Instance]) -> None:
        while not await knows(*question):  # noqa: ASYNC110
            await trio.sleep(0.2)
        del left[question]

    with trio.move_on_after(patience):
        await map_concurrently(wait_until_known, [*left])
    return [*left.values()][:MAX_EXAMPLES]


async def lost_values(kv: KV, written: Iterable[Event]) -> list[str]:
    """The values without a TTL that no client has touched since are still the latest."""
    latest = {entry.key: (entry.ver, entry.val) async for entry in kv.scan(UNRECORDED)}
    lost = [each for each in written if latest.get(each["key"]) != (each["ver"], each["val"])]
    return [
        f"a value without a TTL is gone: {each} is now {await kv.latest(each['key'])}"
        for each in lost[:MAX_EXAMPLES]
    ]


async def foreign_values(kv: KV, history: Iterable[Operation]) -> list[str]:
    """No value of the other cluster is there, or was ever shown to a client."""
    entries = [entry for operation in history for entry in operation.entries]
    entries += [entry async for entry in kv.scan()]
    keys = sorted({entry.key for entry in entries if entry.val == [FOREIGN]})
    return [f"a value of the other cluster appears in {key!r}" for key in keys[:MAX_EXAMPLES]]


async def _eventually_none(look: Callable[[], Awaitable[list[str]]], patience: float) -> list[str]:
    deadline = trio.current_time() + patience
    while (problems := await look()) and trio.current_time() < deadline:  # noqa: ASYNC110
        await trio.sleep(0.2)
    return problems
