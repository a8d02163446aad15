"""The ``paxoskv`` command.

Exit codes: 0 done, 1 nothing there, 2 wrong usage, 3 version taken, 4 unavailable, 5
compacted, 6 another error of ours, 70 a bug, 130 interrupted, 141 nobody reads the output.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from .._version import __version__
from ..errors import Compacted, LockTimeout, PaxosKVError, Unavailable, VersionTaken
from ..tasks import leaves, unwrapped
from ._acceptor import serve
from ._backup import backup, restore_
from ._client import get, history, propose, put, scan, set_, status, watch
from ._compact import compact
from ._delete import delete
from ._demo import demo
from ._dev import dev
from ._exits import (
    EXIT_BUG,
    EXIT_COMPACTED,
    EXIT_INTERRUPTED,
    EXIT_OURS,
    EXIT_PIPE_CLOSED,
    EXIT_TAKEN,
    EXIT_UNAVAILABLE,
)
from ._init import init
from ._lock import contenders, lock
from ._members import join, members
from ._output import drop, heard_or_not

_EXPECTED: Final = PaxosKVError, click.ClickException, MemoryError, KeyboardInterrupt


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, message="paxoskv %(version)s")
def cli() -> None:
    """A linearizable key-value store: every version of every key is one Paxos instance.

    \b
    See it at work:    paxoskv demo
    Run a cluster:     paxoskv dev    (in production: paxoskv init, paxoskv serve)
    Write and read:    export PAXOSKV_CLUSTER=127.0.0.1:3331,127.0.0.1:3332,127.0.0.1:3333
                       paxoskv put foo '{"answer": 42}'
                       paxoskv get foo
                       paxoskv set --exclusive foo 1 'a compare-and-set'
                       paxoskv status
    See each change:   paxoskv watch foo
    Run one at a time: paxoskv lock backup -- ./backup.sh

    \b
    Exit codes: 0 done, 1 nothing there, 2 wrong usage, 3 version taken,
    4 unavailable, 5 compacted, 6 another error, 70 a bug, 130 interrupted, 141 nobody
    reads the output any more.
    """  # noqa: D301 - click wants the control character: do not wrap what follows


for _command in (
    dev,
    init,
    serve,
    get,
    put,
    set_,
    propose,
    delete,
    history,
    scan,
    watch,
    lock,
    contenders,
    status,
    compact,
    join,
    members,
    backup,
    restore_,
    demo,
):
    cli.add_command(_command)


def main() -> None:
    """Run the command line, and exit with the code that tells what happened."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:  # it was closed before this process began
            setattr(sys, name, Path(os.devnull).open("r+", encoding="utf-8"))  # noqa: SIM115
    code = _run()
    if code == EXIT_INTERRUPTED:
        _die_of_sigint()
    sys.exit(code)


def _run() -> int:
    try:
        with _first_error(), unwrapped():  # Ctrl-C may arrive in a group of a nursery
            result = cli.main(standalone_mode=False, prog_name="paxoskv")
        sys.stdout.flush()
    except click.ClickException as error:
        with heard_or_not():
            error.show()
        return error.exit_code
    except click.Abort:
        return EXIT_INTERRUPTED
    except Unavailable as error:
        if error.maybe is None:
            return _fail(str(error), EXIT_UNAVAILABLE)
        look = "look with `paxoskv get` before you write it again"
        message = f"{error.reason}; it may have been written all the same: {look}"
        return _fail(message, EXIT_UNAVAILABLE)
    except PaxosKVError as error:
        return _fail(str(error), _exit_code(error))
    except (BrokenPipeError, SystemExit) as error:
        if isinstance(error, SystemExit) and os.environ.get("_PAXOSKV_COMPLETE"):
            return int(error.code or 0)  # a shell has asked how to complete a command
        # The reader of our output, such as `head`, is gone. click turns that into a SystemExit.
        drop(sys.stdout)
        return EXIT_PIPE_CLOSED
    except OSError as error:
        drop(sys.stdout)
        reason = error.strerror or error
        return _fail(f"cannot go on: {reason}; what was asked may be done all the same", EXIT_OURS)
    except MemoryError:
        return _fail("the memory of this process is used up", EXIT_OURS)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (Exception, BaseExceptionGroup):  # noqa: BLE001 - all that is expected was caught above
        with heard_or_not():
            traceback.print_exc()
        return _fail("this is a bug in paxoskv; please report the lines above", EXIT_BUG)
    return result if isinstance(result, int) else 0


@contextmanager
def _first_error() -> Iterator[None]:
    """Of several errors that are all expected, raise one: Ctrl-C, or else the first.

    One cause, such as a damaged file, often fails several tasks. A group with any other error
    stays whole, and is reported as a bug.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        errors = [*leaves(group)]
        if not all(isinstance(each, _EXPECTED) for each in errors):
            raise
        interrupts = [each for each in errors if isinstance(each, KeyboardInterrupt)]
        raise (interrupts or errors)[0] from None


def _die_of_sigint() -> None:
    """End as if nobody handled Ctrl-C. Only then does a shell end its script or loop as well."""
    with suppress(OSError):
        sys.stdout.flush()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)


def _exit_code(error: PaxosKVError) -> int:
    match error:
        case VersionTaken() | LockTimeout():
            return EXIT_TAKEN
        case Compacted():
            return EXIT_COMPACTED
        case _:
            return EXIT_OURS


def _fail(message: str, code: int) -> int:
    with heard_or_not():
        click.echo(f"paxoskv: {message}", err=True)
    return code
