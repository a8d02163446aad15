"""Epochs as arrays, and *notices*: the frames in which either side tells the other of an epoch.

A notice is ``[number, epoch]``. With a number, an acceptor turns that frame of the client away.
"""

from __future__ import annotations

from typing import Any, Final

from ..errors import ProtocolError
from ..identity import Epoch, Member, parse_address
from ..limits import MAX_ACCEPTORS, MAX_ENVELOPE_DEPTH, MAX_EPOCH, MAX_NUMBER
from ..paxos.eras import is_change
from ..strictcbor import NO_TAGS, decode_one, encode_one
from .frames import frame
from .messages import array_of, identifier, integer

NOTICE: Final = b"\x82"
"""What the payload of a notice begins with, and no other: the head of an array of two items."""


def encode_notice(epoch: Epoch, number: int | None = None) -> bytes:
    """Return a notice of an epoch. ``number``: that of the frame which it answers, if any."""
    return frame(encode_one((number, epoch_array(epoch))))


def open_notice(payload: bytes) -> tuple[Epoch, int | None]:
    """Return the epoch in a notice, and the number of the frame that it answers, or None.

    Raises:
        ProtocolError: it is no notice.
    """
    number, epoch = array_of(decode_one(payload, NO_TAGS, MAX_ENVELOPE_DEPTH), 2, 2)
    return read_epoch(epoch), None if number is None else integer(number, 0, MAX_NUMBER)


def epoch_array(epoch: Epoch) -> list[object]:
    """Return the array for an epoch."""
    return [_members_array(epoch.members), epoch.number, _members_array(epoch.coming)]


def _members_array(members: tuple[Member, ...]) -> list[object]:
    return [[member.id, str(member.address)] for member in members]


def read_epoch(array: Any) -> Epoch:
    """Return the epoch that an array stands for.

    Raises:
        ProtocolError: it stands for none.
    """
    members, number, coming = array_of(array, 3, 3)
    epoch = Epoch(integer(number, 0, MAX_EPOCH), _members(members), _members(coming))
    if not epoch.members or bool(epoch.coming) != is_change(epoch.number):
        raise ProtocolError("an epoch has one list of members, and a change has two")
    return epoch


def _members(array: Any) -> tuple[Member, ...]:
    pairs = [array_of(pair, 2, 2) for pair in array_of(array, 0, MAX_ACCEPTORS)]
    try:
        members = tuple(Member(identifier(id_), parse_address(text)) for id_, text in pairs)
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"bad member: {error}") from None
    if len(dict(members)) < len(members):
        raise ProtocolError("two members have the same id")
    return members
