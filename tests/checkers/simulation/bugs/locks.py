"""Bugs in locks, permits, kept values and expiry. The model of locks finds the others."""

from __future__ import annotations

from paxoskv.locks import Acquisition
from paxoskv.locks._keep import Keeper
from paxoskv.locks._semaphore import Permits
from paxoskv.member.jobs.catchup import CatchUp
from paxoskv.member.storage.expiry import ExpiryIndex
from tests.locks.breaks import BREAKS
from tests.support.breaks import Break, replacement

from .table import Runs, add, bug, do_nothing

LOCKS = Runs("locks", 5.0, brief=False, seeds=60)
APPLICATIONS = LOCKS.but(work="locks+applications", seconds=4.0)

# Catch-up would settle the votes of dead owners too, and hide that nothing else does.
_NO_CATCH_UP = replacement(CatchUp, "learn_all", do_nothing)


def _shared(name: str, violation: str, fault: str, *setup: Break) -> None:
    add(name, BREAKS[name], LOCKS.but(faults=[fault], setup=setup), violation)


_shared("a restart forgets what expires", "^it never expires", "kill")
_shared("votes of dead owners are not settled", "^it never expires", "one way", _NO_CATCH_UP)
_shared("who joins copies the lease bytes but not the ttl", "^two holders", "stop")


@bug(ExpiryIndex, "__init__", LOCKS.but(faults=["kill"]), "^two holders")
def a_restart_makes_up_for_lost_running_time(right):
    def broken(self, rows):
        right(self, rows)
        self.origin -= 60

    return broken


@bug(Permits, "keys", APPLICATIONS, "too many holders")
def permits_are_not_shared(right):
    return lambda self: [f"{key}.{id(self)}" for key in right(self)]


@bug(Keeper, "_wait_until_written", APPLICATIONS, "after a set")
def set_does_not_wait(_):
    return do_nothing


@bug(Acquisition, "wait_lost", APPLICATIONS, "is not lost")
def wait_lost_does_not_wait(_):
    return do_nothing
