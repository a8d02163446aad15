"""A resolver whose names a test controls."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest


class Names:
    """Look-ups that the test answers. Numeric addresses are read as always.

    Attributes:
        known: the addresses of each name, or the error that its look-up ends with.
        asked: the names that were looked up.
        answering: while it is not set, look-ups hang.
    """

    def __init__(self) -> None:
        self.known: dict[str, list[str] | Exception] = {}
        self.asked: list[str] = []
        self.answering = threading.Event()
        self.answering.set()
        self._read = socket.getaddrinfo

    def getaddrinfo(self, host: Any, port: Any, **options: Any) -> list[Any]:
        if options.get("flags", 0) & socket.AI_NUMERICHOST:
            return self._read(host, port, **options)
        name = host.decode()
        self.asked.append(name)
        self.thread = threading.current_thread()
        assert self.answering.wait(30)
        found = self.known[name]
        if isinstance(found, Exception):
            raise found
        options["flags"] = socket.AI_NUMERICHOST
        return [each for text in found for each in self._read(text, port, **options)]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[Names]:
    names = Names()
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    yield names
    names.answering.set()
