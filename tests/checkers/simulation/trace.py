"""The trace of a run: all that happened, in order. The same seed gives the same lines."""

from __future__ import annotations

import hashlib
import re
from ast import literal_eval
from collections.abc import Callable, Iterator

from bench.harness.simulated import Clock
from paxoskv._base.identity import ID_BYTES
from paxoskv.errors import PaxosKVError, StoreError
from paxoskv.wire.epochs import open_notice
from paxoskv.wire.frames import FrameBuffer, open_replies, open_requests
from paxoskv.wire.greeting import decode_greeting, decode_hello


class Trace:
    """The events of one run. Their text is made only when it is read.

    Args:
        clock: the clock of the run.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._events: list[tuple[float, str, str, bytes | str]] = []

    def __len__(self) -> int:
        return len(self._events)

    def note(self, who: str, what: str, detail: object = "") -> None:
        """Add an event: who did what, with a detail, which may be bytes that were sent."""
        shown = detail if isinstance(detail, bytes) else str(detail)
        self._events.append((self._clock.now, who, what, shown))

    def lines(self) -> Iterator[str]:
        """Yield all events, one a line, with the bytes that were sent."""
        for time, who, what, detail in self._events:
            shown = detail.hex() if isinstance(detail, bytes) else detail
            yield f"{time:.9f} {who} {what} {shown}\n"

    def digest(self) -> str:
        """Return a hash of all lines."""
        digest = hashlib.sha256()
        for line in self.lines():
            digest.update(line.encode())
        return digest.hexdigest()

    def story(self) -> Iterator[str]:
        """Yield all events, one a line, with the messages that were sent."""
        for time, who, what, detail in self._events:
            shown = _messages(detail) if isinstance(detail, bytes) else detail
            yield f"{time:12.6f} {who:<9} {what} {_short(shown)}\n"


def _messages(data: bytes) -> str:
    """Return the messages in bytes that were sent. Mostly these are whole frames."""
    try:
        shown = [_message(payload) for payload in FrameBuffer().feed(data)]
    except PaxosKVError:
        shown = []
    return "; ".join(shown) or f"{len(data)} bytes of a frame"


def _notice(payload: bytes) -> str:
    epoch, number = open_notice(payload)
    return f"notice of epoch {epoch.number}" + ("" if number is None else f" for frame {number}")


_DECODERS: tuple[Callable[[bytes], object], ...] = (
    _notice,
    open_requests,
    open_replies,
    decode_hello,
    lambda payload: f"greeting of {decode_greeting(payload).acceptor!r}",
)


def _message(payload: bytes) -> str:
    for decode in _DECODERS:
        try:
            return str(decode(payload))
        except StoreError as farewell:
            return str(farewell)
        except PaxosKVError:
            continue
    return f"{payload!r}"


def _short(text: str) -> str:
    """Return a text with only the first digits of the ids in it."""

    def shorten(literal: re.Match[str]) -> str:
        data = literal_eval(literal[0])
        return data.hex()[:4] if len(data) == ID_BYTES else literal[0]

    return re.sub(r"""b'(?:[^'\\]|\\.)*'|b"(?:[^"\\]|\\.)*\"""", shorten, text)
