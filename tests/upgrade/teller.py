"""A client that moves money between accounts until it is killed. Both releases run this file.

Usage: ``python -I teller.py COUNTER ADDRESS...``. Each transfer also raises the key ``COUNTER``,
and is followed by a line with that count. No call may fail, because a quorum is always up.
"""

import sys
from functools import partial
from random import sample

import paxoskv
from paxoskv import Put

BANK = "bank/"
ACCOUNTS = [f"{BANK}{number}" for number in range(8)]


def add(amounts, seen):
    return {key: Put(seen[key].val + amount) for key, amount in amounts.items()}


def main(counter: str, *addresses: str) -> None:
    with paxoskv.sync.open_kv(addresses, timeout=60) as kv:
        while True:
            source, target = sample(ACCOUNTS, 2)
            amounts = {source: -1, target: 1, counter: 1}
            print(kv.transact([*amounts], partial(add, amounts))[counter].val, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
