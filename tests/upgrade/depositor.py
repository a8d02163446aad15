"""A client of the previous release, which uses the keys of transactions until it gets SIGTERM.

Usage: ``python -I depositor.py ADDRESS...``. For each deposit, it prints how many it has made, and
how many calls have raised an error.
"""

import signal
import sys
import threading

import paxoskv


def main(*addresses: str) -> None:
    stop, deposits, errors = threading.Event(), 0, 0
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    with paxoskv.sync.open_kv(addresses, timeout=60) as kv:
        while not stop.is_set():
            try:
                assert isinstance(kv.get("bank/b").val, int)
                assert [each.key for each in kv.scan("bank/")] == ["bank/a", "bank/b"]
                kv.update("bank/a", lambda old: old + 1)
            except paxoskv.ProtocolError:
                errors += 1
            else:
                deposits += 1
                print(deposits, errors, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
