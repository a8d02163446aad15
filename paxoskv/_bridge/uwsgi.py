"""Keep the client's thread out of a uWSGI process that will fork without telling Python.

By default, uWSGI imports the application in its master, and then forks the workers in C, without
Python's fork hooks. If another thread is waiting for the GIL at that moment, each worker tries to
hand the GIL to that thread, which does not exist there, and hangs without a message.

So a mirror that is created in such a master starts only in the workers. A call such as ``get``
needs the thread at once, so the client warns, and names the options that make the fork safe.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final

_worker_functions: Final[set[Callable[[], None]]] = set()


def _server() -> Any:
    """Return the module through which uWSGI describes itself; None outside uWSGI."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "masterpid") else None


def forks_without_hooks() -> bool:
    """Return whether uWSGI will fork this process without calling Python's fork hooks."""
    server = _server()
    if server is None or _is_on(server.opt.get("py-call-uwsgi-fork-hooks")):
        return False
    if master := server.masterpid():
        return bool(master == os.getpid())
    return bool(server.numproc > 1 and server.worker_id() == 0)


def _is_on(option: object) -> bool:
    """Interpret a switch as uWSGI does. One from a configuration file has its text as the value."""
    if isinstance(option, bytes):
        return option.lower() not in {b"false", b"off", b"no", b"0"}
    return bool(option)


def call_in_workers(function: Callable[[], None]) -> None:
    """Let uWSGI call a function in each worker, after the application's own hook. Idempotent.

    The function is called twice if that hook calls the one that it has replaced.
    """
    _worker_functions.add(function)
    server = _server()
    if not isinstance(server, _HookKeepingModule):
        server.__class__ = _HookKeepingModule
        server.post_fork_hook = getattr(server, "post_fork_hook", None)


class _HookKeepingModule(ModuleType):
    """Adds our functions to every hook that is assigned to ``uwsgi.post_fork_hook``.

    uWSGI has only that one slot, which the application or ``uwsgidecorators`` may assign after us.
    Registering through ``uwsgidecorators`` would not do: it needs a master, and its import would
    replace the application's own hook and spooler function.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, partial(_in_worker, value) if name == "post_fork_hook" else value)


def _in_worker(application_hook: Callable[[], object] | None) -> None:
    try:
        if application_hook is not None:
            application_hook()
    finally:  # uWSGI prints the hook's error, and lets the worker serve
        for function in _worker_functions:
            function()


def warn_if_thread_is_unsafe() -> None:
    """Warn if a thread that starts now could hang uWSGI's workers, or would not be run."""
    if forks_without_hooks():
        advice = (
            "paxoskv starts a thread before uWSGI has forked its workers, which may then hang: "
            "run uWSGI with --lazy-apps or --py-call-uwsgi-fork-hooks, or make no call at import"
        )
    elif not getattr(_server(), "has_threads", True):
        advice = "paxoskv needs a thread for its locks and mirrors: run uWSGI with --enable-threads"
    else:
        return
    warnings.warn(advice, RuntimeWarning, stacklevel=2)
