"""What a forked child must know, and what it must give up.

A child inherits the memory of a client, but not its thread. It never runs that client: two
processes with one client id would share ballots (rule R5).
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from typing import Final, TypeAlias

import trio

Process: TypeAlias = tuple[int, int]

_forks = 0  # between the process that imported this module and this one
_sockets: Final[dict[int, tuple[int, int]]] = {}  # by descriptor; some have been closed since


def this_process() -> Process:
    """Return what tells this process from all its ancestors.

    A pid alone may be reused. The count alone misses forks in C that skip Python's hooks.
    """
    return os.getpid(), _forks


class UninheritedSockets(trio.abc.SocketFactory):
    """Makes sockets that a forked child does not keep open, on Linux."""

    def socket(
        self,
        family: int = socket.AF_INET,
        type: int = socket.SOCK_STREAM,  # noqa: A002
        proto: int = 0,
    ) -> trio.socket.SocketType:
        made = socket.socket(family, type, proto)
        if sys.platform == "linux":  # elsewhere, sockets need not have distinct inodes
            _sockets[made.fileno()] = _inode(made.fileno())
        return trio.socket.from_stdlib_socket(made)


def _inode(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _in_child() -> None:
    global _forks
    _forks += 1
    for descriptor, inode in _sockets.items():
        with suppress(OSError):  # it is closed
            if _inode(descriptor) == inode:
                _disconnect(descriptor)
    _sockets.clear()


def _disconnect(descriptor: int) -> None:
    """Drop a socket, but keep its number taken: an inherited object still owns that."""
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, descriptor, inheritable=False)
    os.close(null)


os.register_at_fork(after_in_child=_in_child)
