"""``python -m tests.checkers.chaos.acceptor serve ...``: the real command, with two changes.

On SIGUSR1 it prints how many watches the acceptor holds, which the protocol does not reveal.
And passes of catch-up are frequent, so that a short run has some.
"""

from __future__ import annotations

import os
import signal
from typing import Any

from paxoskv._start import main
from paxoskv.acceptor.host import Host
from paxoskv.jobs import catchup


def report_watches() -> None:
    """Make SIGUSR1 report on the host that is created next."""
    create = Host.__init__

    def create_and_report(host: Host, *args: Any, **kwargs: Any) -> None:
        create(host, *args, **kwargs)
        signal.signal(signal.SIGUSR1, lambda *_: os.write(2, b"watches: %d\n" % host.watches.count))

    Host.__init__ = create_and_report


def run() -> None:
    catchup.PASS_INTERVAL = 3.0
    report_watches()
    main()


if __name__ == "__main__":
    run()
