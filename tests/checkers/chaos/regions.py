"""Puts the processes of a run into the regions of a geography.

Members and clients connect from a loopback address that stands for their region, so each proxy can
tell how far away its caller is. All others, such as commands and gateways, share one region.
"""

from __future__ import annotations

import os
import socket
from random import Random
from typing import Any, cast

from tests.checkers.geography import draw

from .proxy import LOOPBACK

SOURCE = "CHAOS_SOURCE"
"""The environment variable with the address from which a process connects."""


class Regions:
    """Draws where each process stands. ``members``: how many there are at first."""

    def __init__(self, seed: int, members: int) -> None:
        self._rng = Random(f"{seed} regions")
        self.geography = draw(self._rng, members)
        self._vacant = [*self.geography.members]
        self._others = self.geography.place_client(self._rng)

    def place_client(self) -> str:
        """Return the address from which the next client connects."""
        return _source(self.geography.place_client(self._rng))

    def place_member(self) -> tuple[str, dict[str, float]]:
        """Return the address from which the next member connects, and its distance from each."""
        geography = self.geography
        here = self._vacant.pop(0) if self._vacant else geography.place_newcomer(self._rng)
        callers = {_source(each): each for each in range(len(geography.round_trips))}
        callers[LOOPBACK] = self._others
        return _source(here), {host: geography.distance(here, at) for host, at in callers.items()}


def _source(region: int) -> str:
    return f"127.0.1.{region + 1}"


def connect_from_region() -> None:
    """Let this process connect from the address in ``SOURCE``, if it has one."""
    source, connect = os.environ.get(SOURCE), socket.socket.connect

    def bind_and_connect(sock: socket.socket, address: Any) -> None:
        if sock.family == socket.AF_INET:
            sock.bind((source, 0))
        connect(sock, address)

    if source:
        cast("Any", socket.socket).connect = bind_and_connect
