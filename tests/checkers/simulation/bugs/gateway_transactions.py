"""Bugs in the gateway's transactions, and in how its listings show transactions."""

from __future__ import annotations

import trio

from paxoskv import Unavailable
from paxoskv.tools.gateway import _listings, _txn_endpoint
from paxoskv.tools.gateway._draft import READS
from paxoskv.tools.gateway._refusals import conflict
from tests.checkers.chaos import http_teller
from tests.checkers.linearizability.transactions import HALF, NO_ORDER, TORN, UNWANTED
from tests.checkers.simulation import gateways
from tests.support.breaks import replacement

from .features import BUSY_LISTINGS
from .table import Runs, bug

BANK = Runs("bank+gateways", 4.0, (), brief=False, seeds=60)
FENCES = BANK.but(setup=[replacement(http_teller, "STEPS", {"fenced": 3, "get_many": 1})])
LISTINGS = BANK.but(
    setup=[
        *BUSY_LISTINGS.setup,
        replacement(http_teller, "STEPS", {"transfer": 1, "get_prefix": 1}),
    ]
)
LATE = BANK.but(
    setup=[replacement(gateways, "UNLUCKY", 0.5), replacement(http_teller, "STEPS", {"stamp": 1})]
)


@bug(_txn_endpoint, "_run", BANK, f"^{HALF}")
def a_txn_writes_its_keys_one_by_one(right):
    async def broken(store, token, operations):
        if all(each.verb in READS for each in operations):
            return await right(store, token, operations)
        for key in {each.key: None for each in operations}:
            outcome = await right(store, token, [each for each in operations if each.key == key])
            if outcome[0].errors:
                break
        return outcome

    return broken


@bug(_txn_endpoint, "_run", FENCES, f"^{NO_ORDER}")
def a_txn_checks_the_session_beforehand(right):
    async def broken(store, token, operations):
        if operations[0].verb != "check-session":
            return await right(store, token, operations)
        outcome = await right(store, token, operations[:1])
        await trio.sleep(0.2)  # time for the next holder, even in a short run
        return outcome if outcome[0].errors else await right(store, token, operations[1:])

    return broken


@bug(_txn_endpoint, "_check_holders", FENCES, f"^{NO_ORDER}")
def a_txn_does_not_read_the_record_of_the_session(_):
    return lambda *_: None


@bug(_txn_endpoint, "settling", LATE, f"^{UNWANTED}")
def a_txn_with_an_unknown_outcome_gets_409(_):
    async def broken(_kv, call):
        try:
            return await call()
        except Unavailable as error:
            raise conflict(str(error)) from None

    return broken


@bug(_txn_endpoint, "settling", LATE, f"^{UNWANTED}")
def a_txn_with_an_unknown_outcome_is_repeated(right):
    async def broken(kv, call):
        try:
            return await call()
        except Unavailable:
            return await right(kv, call)

    return broken


@bug(_listings._Scans, "_scan", LISTINGS, f"^{TORN}")
def a_listing_uses_only_the_live_scans(_):
    return _listings._Scans._scan_live
