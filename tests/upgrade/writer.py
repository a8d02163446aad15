"""A blocking client that sets one key, and watches another. Both releases run this file.

Usage: ``python -I writer.py OWN OTHER ADDRESS...``. Each version has its own number as its value.
After each write, it prints a line with JSON: that version, how many changes of the other key it has
seen, and how many of its calls were direct. No call may fail, because a quorum is always up.
"""

import json
import os
import sys
import threading
import time
from itertools import count

import paxoskv

BURST, PAUSE = 3, 0.1
"""After so many writes, it pauses for so many seconds. So some commit notices leave with the next
Accept, and some by the timer."""


def main(own: str, other: str, *addresses: str) -> None:
    seen = [-1]

    def watch() -> None:
        try:
            # Beside a watch of the same client, a write might not be direct.
            for entry in paxoskv.sync.connect(addresses, timeout=60).watch(other):
                assert entry.val == entry.ver > seen[-1], (entry, seen[-1])
                seen.append(entry.ver)
        except BaseException:  # noqa: BLE001 - the whole process must fail
            sys.excepthook(*sys.exc_info())
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
    kv = paxoskv.sync.connect(addresses, timeout=60)
    for ver in count():
        kv.set(own, ver, ver)
        print(json.dumps([ver, len(seen), kv._inner._whole.rounds.direct_count]), flush=True)
        if ver % BURST == 0:
            time.sleep(PAUSE)


if __name__ == "__main__":
    main(*sys.argv[1:])
