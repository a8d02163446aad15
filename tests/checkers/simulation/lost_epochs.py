"""Disks that fail just when their member has announced an epoch, and so lose that epoch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import trio

from bench.harness.simulated import replaced
from paxoskv._base.identity import Epoch
from paxoskv.member.acceptor.host import Host

from .seams import DISK


@contextmanager
def losing_epochs(rng: Random, seconds: float) -> Iterator[None]:
    """For so many seconds, let half of the writes fail that follow the entry into an epoch."""
    enter = Host.enter

    def enter_and_fail(host: Host, epoch: Epoch) -> None:
        is_new = epoch.number > host.membership.epoch.number
        enter(host, epoch)
        if is_new and trio.current_time() < seconds and rng.random() < 0.5:
            DISK.get().fails_once = True

    with replaced(Host, "enter", enter_and_fail):
        yield
