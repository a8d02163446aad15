"""The guard of a command that may run only while a lock is held.

A process of its own starts the command, and kills it with all that it has started before anybody
else can have the lock: when it is not told in time that the lock was renewed, and when the process
that holds the lock is gone. So the command ends in time even if that process is killed or stopped.
If the guard itself is killed, the holder does the same.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from .. import leases

EXIT_NOT_FOUND: Final = 127
EXIT_NOT_RUN: Final = 126

_SLICE: Final = 0.5  # for so many seconds it sleeps at most: a suspended machine stops that clock
_KILL_PAUSE: Final = 0.005  # before it looks whether all are dead

# What only the command shall notice. The terminal sends some of these to all of its processes.
_LEFT_ALONE: Final = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGTSTP, signal.SIGTTIN,
    signal.SIGTTOU,
)  # fmt: skip
_SET_DEATH_SIGNAL: Final = 1  # PR_SET_PDEATHSIG, of Linux
_ADOPT_ORPHANS: Final = 36  # PR_SET_CHILD_SUBREAPER, of Linux


class Order(NamedTuple):
    """What the holder of the lock tells the guard. With the first one, the command begins.

    Attributes:
        token: the token of the lock. The command finds it in ``PAXOSKV_TOKEN``.
        end_at: when to ask the command to end, on the clock of :func:`.leases.now`.
        kill_at: when to kill it.
        signal: a signal to pass on to the command, or 0.
    """

    token: int
    end_at: float
    kill_at: float
    signal: int = 0


_ORDER: Final = struct.Struct(">QddB")


class Guard:
    """The guard, for the process that holds the lock. It must not have other threads yet.

    Attributes:
        socket: is readable when the command has ended: then it has two bytes, the exit code and
            whether the guard has ended the command because the lock was not renewed.
        order: the latest order; None: the command has not begun.
    """

    def __init__(self, command: tuple[str, ...]) -> None:
        self.order: Order | None = None
        self.socket, theirs = socket.socketpair()
        _control(_ADOPT_ORPHANS, 1)
        sys.stdout.flush()
        sys.stderr.flush()
        self._process = os.fork()
        if not self._process:
            self.socket.close()
            _guard(theirs, command)
        theirs.close()

    def tell(self, order: Order) -> None:
        """Give it an order. If it is gone, do nothing."""
        self.order = order
        with suppress(OSError):
            self.socket.send(_ORDER.pack(*order))

    @contextmanager
    def killing(self) -> Iterator[None]:
        """If the block fails, kill the command, with all that it has started, and the guard."""
        try:
            yield
        except BaseException:
            _kill_all()
            raise

    def end(self) -> None:
        """Let the guard end, and wait for that."""
        self.socket.close()
        with suppress(ChildProcessError):  # it was killed
            os.waitpid(self._process, 0)


def _guard(holder: socket.socket, command: tuple[str, ...]) -> NoReturn:
    """Be the guard."""
    status = 1
    try:
        _serve(holder, command)
        status = 0
    finally:
        os._exit(status)


def _serve(holder: socket.socket, command: tuple[str, ...]) -> None:
    """Run the command until it ends, and tell the holder its exit code."""
    _control(_ADOPT_ORPHANS, 1)
    # Whoever has started this process may have made it ignore some already, as nohup does.
    ignored = [each for each in _LEFT_ALONE if signal.getsignal(each) is signal.SIG_IGN]
    for number in _LEFT_ALONE:
        signal.signal(number, signal.SIG_IGN)
    interrupts = _Interrupts()
    if signal.SIGINT not in ignored:
        signal.signal(signal.SIGINT, interrupts.note)
    ended, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    child = 0
    order = Order(0, float("inf"), float("inf"))
    asked = False  # whether the command was asked to end, and the lock was not renewed since
    late = signalled = False  # whether it was ever asked to end; whether it was passed a signal
    while True:
        due = (order.kill_at if asked else order.end_at) - leases.now()
        sources: list[Any] = [holder, ended]
        ready, _, _ = select.select(sources, [], [], min(max(due, 0), _SLICE))
        if ended in ready:
            os.read(ended, 4096)
            if (code := _reap(child)) is not None:
                if late or signalled or code < 0:  # a shell ends without those who do its work
                    _kill_all()
                holder.send(bytes([code if code >= 0 else 128 - code, late]))  # as a shell tells it
                return
        if holder in ready:
            data = holder.recv(_ORDER.size * 64)
            if not data:
                break
            for told in _ORDER.iter_unpack(data):
                order = Order(*told)
                child = child or _start(command, order.token, ignored)
                asked = asked and leases.now() >= order.end_at
                if order.signal:
                    signalled = True
                    if order.signal != signal.SIGINT or not interrupts.came_from_terminal():
                        _send(child, order.signal)
        if not asked and leases.now() >= order.end_at:
            asked = late = True
            _send(child, signal.SIGTERM)
        if leases.now() >= order.kill_at:
            break
    _kill_all()
    holder.send(bytes([128 + signal.SIGKILL, True]))


class _Interrupts:
    """Tells Ctrl-C, which a terminal sends to the guard and the command too, from ``kill -INT``."""

    def __init__(self) -> None:
        self._unmatched = False

    def note(self, *_: object) -> None:
        """Take note that the guard has got a SIGINT of its own."""
        self._unmatched = True

    def came_from_terminal(self) -> bool:
        """Return whether the SIGINT that the holder has just got has reached the command, too."""
        got_one, self._unmatched = self._unmatched, False
        return got_one and _in_foreground()


def _in_foreground() -> bool:
    """Return whether Ctrl-C in a terminal reaches the command by itself."""
    try:
        with Path(os.ctermid()).open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:  # there is none
        return False


def _start(command: tuple[str, ...], token: int, ignored: list[signal.Signals]) -> int:
    """Start the command, which ignores only these signals. Return the id of its process."""
    guard = os.getpid()
    child = os.fork()
    if child:
        return child
    try:
        _control(_SET_DEATH_SIGNAL, signal.SIGKILL)
        if os.getppid() != guard:
            os._exit(1)
        signal.set_wakeup_fd(-1)
        for number in (*_LEFT_ALONE, signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores the last two
            if number not in ignored:
                signal.signal(number, signal.SIG_DFL)
        os.environ["PAXOSKV_TOKEN"] = str(token)
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        sys.stderr.write(f"paxoskv: cannot run {command[0]}: {error.strerror}\n")
        sys.stderr.flush()
        os._exit(EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_RUN)
    finally:
        os._exit(1)


def _reap(child: int) -> int | None:
    """Take note of processes that have ended. If the child has, return its code or -signal."""
    found = None
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                found = os.waitstatus_to_exitcode(ended[1])
    return found


def _kill_all() -> None:
    """Kill all processes below this one, and wait until they are dead."""
    while below := _below(os.getpid()):
        for process in below:
            _send(process, signal.SIGKILL)
        time.sleep(_KILL_PAUSE)
        _reap(0)


def _below(process: int) -> set[int]:
    """Return the processes that this one, and those below it, have started and that are alive."""
    parents = {each: parent for each, alive, parent in _processes() if alive}
    found = {process}
    while more := {each for each, parent in parents.items() if parent in found} - found:
        found |= more
    return found - {process}


def _processes() -> Iterator[tuple[int, bool, int]]:
    """Yield the ids of all processes, each with whether it is alive and the id of its parent."""
    if sys.platform != "linux":
        command = ["/bin/ps", "-A", "-o", "pid=,state=,ppid="]
        ps = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)  # noqa: S603
        for line in ps.communicate()[0].splitlines():
            process, state, parent = line.split()
            if int(process) != ps.pid:  # or there would always be one more to kill
                yield int(process), state[0] not in "ZX", int(parent)
        return
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just ended
            fields = file.read_text(errors="replace").rpartition(")")[2].split()
            state, parent, threads = fields[0], int(fields[1]), int(fields[17])
            # The state is that of the first thread, which may have ended before the others.
            yield int(file.parent.name), state not in "ZX" or threads > 1, parent


def _send(process: int, number: int) -> None:
    with suppress(OSError):
        os.kill(process, number)


def _control(option: int, value: int) -> None:
    """Call ``prctl``, which only Linux has."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
