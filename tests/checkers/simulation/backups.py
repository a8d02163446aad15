"""A host that makes one backup after the other, and what each of them must contain."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from random import Random

import trio

from paxoskv import Unavailable
from paxoskv.intents import outside_transaction
from paxoskv.member.backup.file import Guarantee
from paxoskv.paxos.messages import NO_TOP, Instance
from paxoskv.paxos.purging import PURGED
from tests.checkers.chaos.bank import check_backup
from tests.member.backup.files import Contents, Recording

from .cluster import Cluster
from .network import Network
from .observer import Observer, is_hidden
from .processes import HERE

HOST = "b1"


async def make_backups(
    rng: Random, cluster: Cluster, network: Network, observer: Observer, outcomes: Counter[str]
) -> None:
    """Make and check backups until cancelled, and count in ``outcomes`` how they end."""
    HERE.set(HOST)
    while True:
        await trio.sleep(rng.uniform(0.0, 1.0))
        timeout = rng.choice((0.5, 5.0))
        async with cluster.client(cluster.addresses, timeout, Random(rng.random())) as kv:
            writer, began = Recording(), next(observer.order)
            try:
                contents = await writer.back_up(kv)
            except Unavailable as error:
                network.trace.note(HOST, "cannot back up", error)
                continue
            network.trace.note(HOST, "has a backup", contents.summary)
            outcomes[f"backup ({contents.summary.guarantee})"] += 1
            for problem in _check(contents, writer.uncertain, began, observer):
                observer.violated(f"a backup {problem}")


def _check(
    contents: Contents, uncertain: Collection[str], began: int, observer: Observer
) -> Iterator[str]:
    """Yield what is wrong with a backup. ``began`` is a number from the counter of all events."""
    if contents.summary.lacks_keys:
        yield f"leaves out {sorted(uncertain)}"
    yield from check_backup(contents)
    moment = began  # the earliest of which it can be a snapshot
    for key, (ver, value) in contents.latest.items():
        chosen = observer.chosen.get(Instance(key, ver))
        if chosen is None or outside_transaction(chosen.proposal.value) != value:
            yield f"has version {ver} of {key!r} with a value that is not chosen"
        elif key not in uncertain:
            moment = max(moment, chosen.order)
    purged = dict(sorted(at for at, each in observer.chosen.items() if each.proposal == PURGED))
    is_snapshot = contents.summary.guarantee is Guarantee.SNAPSHOT
    for (key, ver), chosen in observer.chosen.items():
        has, _ = contents.latest.get(key, (purged.get(key, NO_TOP), None))
        if is_hidden(key) or ver <= has or chosen.proposal == PURGED:
            continue
        if chosen.order < began:
            yield f"lacks {chosen}, which was chosen before it began"
        elif is_snapshot and key not in uncertain and chosen.order < moment:
            yield f"is no snapshot: it lacks {chosen}, and has something that was chosen later"
