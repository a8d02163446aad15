"""The records of the journal: what one group commit writes.

The journal logs requests, not their effects. A record has the frames that changed something,
verbatim and each with its sender, and the number of versions that the acceptor kept at the time.
:meth:`.Answers.replay` applies a record by answering its frames again.
"""

from __future__ import annotations

from typing import Final

import cbor2

from paxoskv._base.strictcbor import encode_one

_FRAME_OVERHEAD: Final = 64  # an upper bound on a frame's bytes in a record, besides its payload


class RecordBuffer:
    """Collects the frames for the next record of the journal.

    Attributes:
        frames: the sender and payload of each frame.
        size: an upper bound on their encoded size, in bytes.
        requests: how many requests they have.
        rotations: how often the journal has rotated.
        requests_since_rotation: how many requests were added since the last rotation. Each of them
            has made at most one key dirty.
    """

    __slots__ = ("frames", "requests", "requests_since_rotation", "rotations", "size")

    def __init__(self) -> None:
        self.frames: list[tuple[bytes, bytes]] = []
        self.size = 0
        self.requests = 0
        self.rotations = 0
        self.requests_since_rotation = 0

    def add(self, sender: bytes, payload: bytes, request_count: int) -> None:
        """Add a frame to the record."""
        self.frames.append((sender, payload))
        self.size += _FRAME_OVERHEAD + len(payload)
        self.requests += request_count
        self.requests_since_rotation += request_count

    def take(self, keep: int) -> bytes:
        """Return the body of the record, and start the next one.

        Args:
            keep: how many versions of a key the acceptor keeps (rule R9).
        """
        body = encode_one((keep, self.frames))
        self.clear()
        return body

    def clear(self) -> None:
        """Discard the frames, because they are already on disk, or there is no disk."""
        self.frames = []
        self.size = self.requests = 0

    def on_rotation(self) -> None:
        """Count a rotation of the journal."""
        self.rotations += 1
        self.requests_since_rotation = 0


def decode_record(body: bytes) -> tuple[int, list[tuple[bytes, bytes]]]:
    """Return the ``keep`` and the frames of a record: the inverse of :meth:`RecordBuffer.take`."""
    keep, frames = cbor2.loads(body)
    return keep, frames
