"""Greetings: how an acceptor and a client introduce themselves.

The acceptor speaks first. Each side says the lowest and the highest version of the protocol that it
speaks, and both use the highest that they have in common. So neighbouring releases work together,
and a cluster can be upgraded one member at a time. Later versions may add items to a greeting;
those are ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from ..errors import ProtocolError
from ..identity import Epoch, Identity
from ..limits import MAX_ENVELOPE_DEPTH, MAX_REASON_LENGTH
from ..strictcbor import NO_TAGS, decode_one, encode_one
from .epochs import epoch_array, read_epoch
from .frames import frame
from .messages import identifier, shown, text

PROTOCOL: Final = "paxoskv"
LOWEST: Final = 6
HIGHEST: Final = 6
"""The versions of the protocol that this release speaks."""


class Greeting(NamedTuple):
    """How an acceptor introduces itself.

    Attributes:
        cluster: the id of its cluster.
        acceptor: its own id.
        epoch: its epoch. It need not be a member there.
        unreachable: the ids of the members that it cannot reach.
    """

    cluster: bytes
    acceptor: bytes
    epoch: Epoch
    unreachable: tuple[bytes, ...] = ()


def encode_greeting(
    identity: Identity, epoch: Epoch | None = None, unreachable: Sequence[bytes] = ()
) -> bytes:
    """Return the frame that an acceptor sends first on each connection; by default, in epoch 0."""
    items: list[object] = [PROTOCOL, [LOWEST, HIGHEST], identity.cluster, identity.acceptor]
    items += epoch_array(epoch or identity.first_epoch)
    return frame(encode_one([*items, unreachable] if unreachable else items))


def decode_greeting(payload: bytes) -> Greeting:
    """Decode the greeting of an acceptor.

    Raises:
        ProtocolError: it is no greeting of this protocol, or there is no common version; or it is a
            farewell, and the message is what the acceptor says.
    """
    match _open(payload, "acceptor"):
        case [cluster, acceptor, members, number, coming, *more]:
            epoch = read_epoch([members, number, coming])
            listed = more[0] if more and isinstance(more[0], list) else []
            unreachable = tuple(each for each in epoch.everybody if each in listed)
            return Greeting(identifier(cluster), identifier(acceptor), epoch, unreachable)
    raise ProtocolError(
        "a greeting is [protocol, versions, cluster, acceptor, members, epoch, coming]"
    )


def encode_hello(client: bytes) -> bytes:
    """Return the frame with which a client answers the greeting. ``client``: its id."""
    return frame(encode_one([PROTOCOL, [LOWEST, HIGHEST], client]))


def decode_hello(payload: bytes) -> bytes:
    """Decode the greeting of a client, and return its id.

    Raises:
        ProtocolError: it is no greeting of this protocol, or there is no common version.
    """
    match _open(payload, "client"):
        case [client, *_]:
            return identifier(client)
    raise ProtocolError("a client greets with [protocol, versions, client]")


def _open(payload: bytes, who: str) -> list[Any]:
    """Check how a greeting begins, and return the rest."""
    match decode_one(payload, NO_TAGS, MAX_ENVELOPE_DEPTH):
        case [protocol, versions, *rest] if protocol == PROTOCOL:
            match versions:
                case [int(lowest), int(highest)] if lowest <= HIGHEST and highest >= LOWEST:
                    return rest
                case [int(lowest), int(highest)]:
                    spoken = f"{lowest} to {highest}" if lowest < highest else f"{lowest}"
                case _:
                    spoken = shown(versions)
            raise ProtocolError(
                f"it speaks version {spoken} of the protocol, and this release {LOWEST} to "
                f"{HIGHEST}; run neighbouring releases of paxoskv on both sides"
            )
        case [farewell] if who == "acceptor":
            raise ProtocolError(text(farewell, MAX_REASON_LENGTH))
    raise ProtocolError(f"it does not greet as a paxoskv {who}")
