"""Bugs in exclusive sets, and in what their repeats and settles are told (rule R11)."""

from __future__ import annotations

from paxoskv import KV
from paxoskv.client import client
from paxoskv.paxos.inquirer import Inquirer
from paxoskv.paxos.outcomes import Unreported, Verdict
from paxoskv.paxos.proposer import Proposer
from tests.checkers.chaos.broken_client import BUGS, TWO_WINNERS, WINNER_LOSES
from tests.checkers.simulation import clients, interruptions
from tests.checkers.simulation.checks import BELOW
from tests.checkers.simulation.outcomes import UNTRUE
from tests.checkers.simulation.tables import EMPTY, FULL
from tests.support.breaks import Break, replacement

from .rules import GAPS
from .table import Runs, add, bug

SETS = Runs("calls", 5.0, ["stall", "one way"], setup=[replacement(clients, "CALLS", {"set": 1})])
COUNTS = Runs(
    "interruptions",
    3.0,
    (),
    brief=False,  # the counters are checked at the end
    table=FULL,
    setup=[replacement(interruptions, "CALLS", ["count"])],
)


def _impatient(set_):
    """Give the sets of even versions a timeout of about one round trip, or less."""

    async def impatient(self: KV, key: str, ver: int, val: object, **options: bool) -> object:
        kv = self.with_timeout(0.001 * (1 + ver % 7)) if ver % 2 == 0 else self
        return await set_(kv, key, ver, val, **options)

    return impatient


SKIPS = GAPS.but(
    seconds=1.0,
    setup=[
        *GAPS.setup,
        replacement(clients.Clients, "key", lambda _: "g.gaps"),
        Break(KV, "set", _impatient),
    ],
)
"""Sets of one key skip versions, and time out before they learn that others have skipped theirs."""

for _name, (_patch, _violation) in BUGS.items():
    add(f"r11 {_name}", _patch, SETS, _violation)
    add(f"r11 {_name} in a counter", _patch, COUNTS, UNTRUE)


@bug(Unreported, "on_interrupt", SETS, WINNER_LOSES)
def r11_a_cancelled_set_is_not_remembered(_):
    return lambda self, key, own, *, may_have_written: None


@bug(Unreported, "has", SETS, f"({TWO_WINNERS}|{WINNER_LOSES}).* settle")
def r11_a_settle_ignores_the_repeats(_):
    return lambda *_: False


@bug(Unreported, "_judge", COUNTS.but(table=EMPTY), f"{WINNER_LOSES}|{UNTRUE}")
def r11_a_forgotten_winner_counts_as_a_loss(right):
    def broken(self, key, own, winner):
        return Verdict.UNNAMED if winner is None else right(self, key, own, winner)

    return broken


@bug(Inquirer, "_on_free_choice", SKIPS, BELOW)
def r11_the_inquirer_proposes(_):
    return Proposer._on_free_choice


@bug(client.Client, "settle", SKIPS, f"{BELOW}.* settle")
def r11_a_settle_proposes_below_a_later_version(right):
    async def broken(self, key, ver, proposal, *, by_user=False, is_repeat=False):
        return await right(self, key, ver, proposal, is_repeat=is_repeat)

    return broken


add("r11 a set fills a gap", BUGS["an equal value counts as a win"][0], SKIPS, BELOW)
