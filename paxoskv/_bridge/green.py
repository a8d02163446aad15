"""Refuse to start trio's thread where gevent or eventlet has replaced what it needs.

trio waits in ``select.epoll`` or ``select.kqueue``, which both libraries remove, and needs real
threads for itself and for DNS lookups. It has no public way to be given the originals. Without this
check, opening a client would hang, or fail with an error that names neither library.
"""

from __future__ import annotations

import select
import sys
from queue import SimpleQueue


def refuse_green_threads() -> None:
    """Check that monkey patching has left what trio needs. Patched sockets alone do no harm.

    Raises:
        RuntimeError: gevent or eventlet has replaced threads, queues or the poller.
    """
    if library := _patched_by():
        raise RuntimeError(
            f"paxoskv cannot run in a process that {library} has monkey-patched: it needs real "
            "threads and the select module as it was; run this process with threads instead "
            "(gunicorn: -k gthread; Celery: --pool prefork or threads)"
        )


def _patched_by() -> str | None:
    """Return the library that has replaced threads, the queue between them, or the poller."""
    no_poller = not hasattr(select, "epoll") and not hasattr(select, "kqueue")
    gevent = sys.modules.get("gevent.monkey")
    if gevent and (
        gevent.is_module_patched("threading")
        or (no_poller and gevent.is_module_patched("select"))
        or SimpleQueue.__module__.startswith("gevent")
    ):
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and (eventlet.is_monkey_patched("thread") or no_poller):
        return "eventlet"
    return None
