"""``python -m tests.checkers.chaos.acceptor serve ...``: the real command, with five changes.

On SIGUSR1 it prints how many watches the acceptor holds, which the protocol does not reveal.
From SIGUSR2 until SIGWINCH, it is short of disk space.
Passes of catch-up are frequent, so that a short run has some.
The timers of short ttls continue after a restart, as those of long ones do.
And it connects from the address of its region.
"""

from __future__ import annotations

import os
import signal
from typing import Any

from paxoskv._start import main
from paxoskv.member.acceptor import _expiring
from paxoskv.member.acceptor.host import Host
from paxoskv.member.jobs import catchup
from paxoskv.member.storage import expiry

from .regions import connect_from_region


def handle_signals() -> None:
    """Make these signals act on the host that is created next."""
    create = Host.__init__

    def create_and_report(host: Host, *args: Any, **kwargs: Any) -> None:
        create(host, *args, **kwargs)
        signal.signal(signal.SIGUSR1, lambda *_: os.write(2, b"watches: %d\n" % host.watches.count))
        signal.signal(signal.SIGUSR2, lambda *_: setattr(host.space, "reserve", 2**70))
        signal.signal(signal.SIGWINCH, lambda *_: setattr(host.space, "reserve", None))

    signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # a blank member has no host
    Host.__init__ = create_and_report


def run() -> None:
    catchup.PASS_INTERVAL = 3.0
    _expiring.GRACE = expiry.SAVE_INTERVAL = 0.5
    handle_signals()
    connect_from_region()
    main()


if __name__ == "__main__":
    run()
