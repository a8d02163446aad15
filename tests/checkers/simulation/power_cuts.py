"""Power cuts just after a look-up has overtaken an fsync.

Such a reply must say nothing that the cut makes false (rule R1). The observer checks that when the
member starts again. The cuts of the nemesis hardly ever fall into these few milliseconds.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing, suppress
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv._base.identity import ID_BYTES, Epoch
from paxoskv.paxos.messages import END, NO_TOP, Found, Reply, Vote
from paxoskv.paxos.requests import FIND
from paxoskv.wire.epochs import encode_notice
from paxoskv.wire.frames import encode_requests
from paxoskv.wire.greeting import encode_hello

from .cluster import Cluster
from .epochs import Epochs
from .machines import Machine
from .network import Network
from .observer import Observer
from .processes import HERE

OVERTAKEN, CUT = "look-ups before an fsync", "power cuts after a look-up"
"""What :func:`cut_after_look_ups` counts."""

EARLY_READER = "e1"
"""The host of :func:`look_up_in_new_epochs`."""

USUAL, TELLING = 0.05, 0.5
"""The probability of a cut after such a look-up; and after one that a cut is likelier to disprove,
because it shows a vote or a higher top, or is the member's first in an epoch."""


async def cut_after_look_ups(
    rng: Random, observer: Observer, counts: Counter[str], seconds: float, nursery: trio.Nursery
) -> None:
    """Cut the power for so many seconds, of one member at a time. It restarts in ``nursery``."""
    epochs: dict[Machine, int] = {}  # of the last look-up
    victim: Machine | None = None

    async def cut(machine: Machine) -> None:
        nonlocal victim
        HERE.set("")  # the task was started by the member, which may be stopped
        # Sometimes the reply is lost. Sometimes it arrives, and the client acts on it.
        await trio.sleep(rng.choice((0.0, rng.random())) * machine.disk.sync_time)
        counts[CUT] += machine.has_unsynced
        machine.crash(power=True)
        await trio.sleep(0.1 * rng.random())
        await machine.start(nursery)
        await trio.sleep(0.3 * rng.random())
        victim = None

    def on_look_up(machine: Machine, epoch: int, reply: Reply) -> None:
        nonlocal victim
        is_telling = epoch > epochs.get(machine, 0) or _shows_a_vote(reply)
        epochs[machine] = epoch
        if machine.has_unsynced:
            counts[OVERTAKEN] += 1
            if victim is None and rng.random() < (TELLING if is_telling else USUAL):
                victim = machine
                cutting.start_soon(cut, machine)

    async with trio.open_nursery() as cutting:
        with replaced(observer, "on_look_up", on_look_up):
            await trio.sleep_until(seconds)


async def look_up_in_new_epochs(
    cluster: Cluster, network: Network, epochs: Epochs, seconds: float
) -> None:
    """For so many seconds, send each member a look-up as soon as an epoch begins.

    A real client hears of an epoch from a member that has synced it, so it is mostly too late.
    """

    async def look_up(machine: Machine, epoch: Epoch) -> None:
        with suppress(OSError):
            stream = await network.connect(EARLY_READER, machine.address)
            with closing(stream):
                client = f"{machine} in {epoch.number}".ljust(ID_BYTES).encode()
                frame = encode_requests(1, [(FIND, "hot", END, NO_TOP)], epoch=epoch.number)
                stream.send_now(encode_hello(client) + encode_notice(epoch) + frame)
                await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = seconds
        while True:
            before = epochs.latest
            await epochs.moves.park()
            if epochs.latest is not before:
                for machine in cluster.machines.values():
                    if machine.identity.acceptor in epochs.latest.all_members:
                        nursery.start_soon(look_up, machine, epochs.latest)


def _shows_a_vote(reply: Reply) -> bool:
    return type(reply) is Found and (type(reply.observation) is Vote or reply.top > reply.ver)
