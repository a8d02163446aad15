"""Lets each signal reach the command of ``paxoskv lock`` once.

A supervisor knows only the process id of ``lock``, so ``lock`` must forward its signals. But a
terminal signals the whole process group, and systemd signals each process of a unit. The command
then has the signal already, and many servers abandon their work at a second SIGTERM.

The system does not tell a process who else has got a signal. So the guard starts a *lookout*: an
idle process beside the command, with the same parent, process group and control group. A signal
that reaches the lookout too has reached the command, and is not forwarded.
"""

from __future__ import annotations

import ctypes
import math
import os
import select
import signal
import socket
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any, Final, NoReturn


def _named(names: str) -> frozenset[int]:
    """Return those of the signals that this system has."""
    return frozenset(each for each in signal.Signals if each.name[3:] in names.split())


CATCHABLE: Final = frozenset[int](signal.valid_signals() - _named("KILL STOP"))
STOPPING: Final = _named("TSTP TTIN TTOU")
HARMLESS: Final = _named("CHLD CONT INFO URG WINCH")  # by default, these end no process
ENDING: Final = _named("HUP INT QUIT TERM")  # these ask a command to exit
_OF_TERMINAL: Final = _named("INFO INT QUIT WINCH") | STOPPING

_FORWARD_DELAY: Final = 0.2
"""Seconds that a signal waits for its copy at the lookout. systemd signals ``lock`` first."""

_COPY_LIFETIME: Final = 1.0
"""Seconds that a copy waits for the same signal from ``lock``. Without this limit, a signal that
was sent to the descendants alone would cancel an unrelated one, days later."""

_GROUP_POLL_INTERVAL: Final = 0.5  # seconds between the lookout's looks at the command's group
_MAX_COPIES: Final = 4096
_LOOKOUT_NAME: Final = b"lookout"
_PR_SET_NAME: Final = 15
_ARGUMENTS_FIELD: Final = 45  # arg_start in /proc/PID/stat, counted from the field after the name


def next_signal() -> int:
    """Wait for a signal to this process. All its threads must block ``CATCHABLE``."""
    if sys.platform != "linux":
        return signal.sigwait(CATCHABLE)
    while True:
        found = signal.sigwaitinfo(CATCHABLE)
        # The kernel's own SIGCHLD is about a child of this process, not one of the command.
        if found.si_signo != signal.SIGCHLD or found.si_code <= 0:
            return found.si_signo


def stop_by(number: int) -> None:
    """Let a blocked signal stop this process, so that a shell sees that its job has stopped."""
    if signal.SIGCONT not in signal.sigpending():  # or no later one would come to continue it
        signal.raise_signal(number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
        signal.pthread_sigmask(signal.SIG_BLOCK, [number])


class Relay:
    """Decides, in the guard, which signals of ``lock`` the command has not got by itself.

    This starts the lookout, so ``CATCHABLE`` must be blocked.

    Args:
        command: the process id of the command.
        private: the descriptors that the lookout must close, once it is ready.

    Attributes:
        socket: becomes readable when :meth:`due` has copies of signals to read.
    """

    def __init__(self, command: int, private: list[int]) -> None:
        # The guard keeps both ends, so a lookout that was killed is merely silent.
        self.socket, self._other_end = socket.socketpair()
        self._lookout = os.fork()
        if not self._lookout:
            _lookout(self._other_end, command, [self.socket.fileno(), *private])
        # The time and the number of each signal that has arrived at `lock`, and at the lookout.
        self._waiting: list[tuple[float, int]] = []  # none stays for longer than the delay
        self._copies = deque[tuple[float, int]](maxlen=_MAX_COPIES)

    def delay(self) -> float:
        """Return the seconds until the next signal is :meth:`due`."""
        return self._waiting[0][0] + _FORWARD_DELAY - monotonic() if self._waiting else math.inf

    def add(self, number: int) -> None:
        """Record a signal that ``lock`` has received."""
        if number == signal.SIGCONT:
            # While `lock` was stopped, it could not report the signals whose copies are waiting.
            self._copies = deque([(monotonic(), each) for _, each in self._copies], _MAX_COPIES)
            # If the command has got SIGCONT directly, a delayed SIGTSTP would stop it for good.
            self._waiting = [(time, each) for time, each in self._waiting if each not in STOPPING]
        self._waiting.append((monotonic(), number))

    def due(self) -> Iterator[int]:
        """Yield the signals to forward now. Each copy cancels one signal."""
        with suppress(BlockingIOError):
            numbers = self.socket.recv(_MAX_COPIES, socket.MSG_DONTWAIT)
            self._copies.extend((monotonic(), each) for each in numbers)
        while self.delay() <= 0:
            arrived, number = self._waiting.pop(0)
            oldest = arrived - _COPY_LIFETIME
            if times := [time for time, each in self._copies if each == number and time > oldest]:
                self._copies.remove((times[0], number))
            else:
                yield number

    def close(self) -> None:
        """End the lookout."""
        with suppress(OSError):  # it was reaped, and its id may be that of another process by now
            if os.waitpid(self._lookout, os.WNOHANG) == (0, 0):
                os.kill(self._lookout, signal.SIGKILL)
                os.waitpid(self._lookout, 0)


def _lookout(guard: socket.socket, command: int, private: list[int]) -> NoReturn:
    """Send the guard the number of each signal that the command has got too, while it runs."""
    try:
        if addresses := _arguments():  # as setproctitle does
            ctypes.memset(addresses.start, 0, len(addresses))
            ctypes.memmove(addresses.start, _LOOKOUT_NAME, len(_LOOKOUT_NAME))
            ctypes.CDLL(None).prctl(_PR_SET_NAME, _LOOKOUT_NAME, 0, 0, 0)
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in CATCHABLE:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        for descriptor in private:
            os.close(descriptor)
        group, left_at = os.getpgrp(), -math.inf
        sources: list[Any] = [guard, reader]
        while guard not in (ready := select.select(sources, [], [], _GROUP_POLL_INTERVAL)[0]):
            numbers = os.read(reader, _MAX_COPIES) if ready else b""
            # A command such as `timeout` leaves the process group, and then misses its signals.
            # So the lookout leaves too, and what it may still have got there does not count.
            if os.getpgid(command) != group == os.getpgrp():
                left_at = monotonic()
                os.setpgid(0, 0)
            for number in numbers if monotonic() > left_at + _COPY_LIFETIME else ():
                # `pkill paxoskv` misses the command, but hits a lookout with the name of `lock`.
                if addresses or (number in _OF_TERMINAL and _in_foreground()):
                    guard.send(bytes([number]))
    finally:
        os._exit(0)


def _arguments() -> range:
    """Return the addresses of this process's command line, or none if it cannot be replaced."""
    with suppress(OSError, ValueError):  # only Linux tells them
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[_ARGUMENTS_FIELD : _ARGUMENTS_FIELD + 2])
        if end - start > len(_LOOKOUT_NAME):
            return range(start, end)
    return range(0)


def _in_foreground() -> bool:
    """Return whether Ctrl-C in a terminal reaches the command directly."""
    try:
        with Path(os.ctermid()).open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:  # no controlling terminal
        return False
