"""The messages between ``paxoskv bootstrap`` and a blank member.

A *blank* member runs ``paxoskv start`` on an empty volume. It has no cluster yet, so it cannot
greet. Nor can it send an error: a client takes any complete frame other than a greeting for a
server of the wrong kind, and stops waiting for that server. So a blank member sends
``BLANK_NOTICE``, a frame that lacks its last byte, and soon closes the connection. To a client, the
member looks down.

``bootstrap`` sends its hello without waiting for a greeting, which no other client does. A blank
member then keeps the connection open, and answers each request with its :class:`Standing`.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

from paxoskv._base.identity import Address, Epoch, Identity, Member, parse_address
from paxoskv._base.strictcbor import NO_TAGS, decode_one, encode_one
from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_ACCEPTORS, MAX_ENVELOPE_DEPTH, MAX_REASON_LENGTH, MIB

from .epochs import epoch_array, read_epoch
from .fields import ItemField, Record, array_of, binary, many, nested, optional, printable, text
from .frames import frame
from .messages import BOOL, COUNT, ID, VERSION

BLANK_NOTICE: Final = frame(b"paxoskv: this member is blank\n")[:-1]
"""What a blank member sends first on each connection. Its later frames follow directly."""

MAX_UPLOAD_BYTES: Final = MIB
"""The largest piece of a backup in one request."""


class Founding(NamedTuple):
    """The founding record: everything that the first members of a cluster must agree on.

    Attributes:
        cluster: the id of the cluster.
        members: the random id that each member has chosen for itself, with its address.
        token_base: what the cluster's clients add to a version to get a fencing token.
        checksum: the SHA-256 of the backup that the cluster starts with; b"": it starts empty.
        size: the size of that backup, in bytes.
    """

    cluster: bytes
    members: tuple[Member, ...]
    token_base: int
    checksum: bytes
    size: int

    def identity(self, acceptor: bytes) -> Identity:
        """Return the identity of one of the members."""
        return Identity(self.cluster, acceptor, self.members, self.token_base)


class Inquire(NamedTuple):
    """Ask a blank member for its standing."""


class Offer(NamedTuple):
    """Ask a blank member to store a founding record. A member stores one record at most, ever."""

    record: Founding


class Upload(NamedTuple):
    """A piece of a backup. A member ignores it unless it has received exactly ``offset`` bytes."""

    cluster: bytes
    offset: int
    data: bytes


class Launch(NamedTuple):
    """Tell a blank member that all members of a cluster are prepared, so that it may serve."""

    cluster: bytes


FoundingRequest: TypeAlias = Inquire | Offer | Upload | Launch


class Standing(NamedTuple):
    """The state of a blank member: its reply to every request.

    Attributes:
        acceptor: the random id that it has chosen for itself, and stored on its volume.
        address: its ``--address``.
        listed: its ``--cluster``.
        record: the founding record that it has stored, if any.
        received: how many bytes of that record's backup it has.
        is_prepared: whether its data directory for that record is complete and on disk.
        problem: why this request has failed, or why preparing the directory has failed since the
            last :class:`Offer`; otherwise "".
    """

    acceptor: bytes
    address: Address
    listed: tuple[Address, ...]
    record: Founding | None
    received: int
    is_prepared: bool
    problem: str


def _read_address(item: Any) -> Address:
    try:
        return parse_address(item)
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"bad address: {error}") from None


_ADDRESS: Final = ItemField(_read_address, str)
_MEMBERS: Final = ItemField(
    lambda item: read_epoch(item).members, lambda all_: epoch_array(Epoch(0, all_))
)
_PROBLEM: Final = ItemField(lambda item: text(item, MAX_REASON_LENGTH), printable)

FOUNDING: Final = nested(Record(Founding, ID, _MEMBERS, VERSION, binary(32), COUNT))

_STANDING: Final = nested(
    Record(
        Standing,
        ID,
        _ADDRESS,
        many(_ADDRESS, MAX_ACCEPTORS),
        optional(FOUNDING),
        COUNT,
        BOOL,
        _PROBLEM,
    )
)
_REQUESTS: Final = (  # the index is the kind
    Record(Inquire),
    Record(Offer, FOUNDING),
    Record(Upload, ID, COUNT, binary(MAX_UPLOAD_BYTES)),
    Record(Launch, ID),
)


def encode_request(request: FoundingRequest) -> bytes:
    """Return the frame of a request: ``[kind, fields...]``."""
    kind = [each.build for each in _REQUESTS].index(type(request))
    return frame(encode_one([kind, *_REQUESTS[kind].write(request)]))


def decode_request(payload: bytes) -> FoundingRequest:
    """Decode a request, or raise :class:`ProtocolError`."""
    match decode_one(payload, NO_TAGS, MAX_ENVELOPE_DEPTH):
        case [kind, *fields] if type(kind) is int and 0 <= kind < len(_REQUESTS):
            count = len(_REQUESTS[kind].items)
            request: FoundingRequest = _REQUESTS[kind].read(array_of(fields, count, count))
            return request
    raise ProtocolError("a blank member answers only the requests of `paxoskv bootstrap`")


def encode_standing(standing: Standing) -> bytes:
    """Return the payload of a reply."""
    assert _STANDING.write is not None
    return encode_one(_STANDING.write(standing))


def decode_standing(payload: bytes) -> Standing:
    """Decode a reply, or raise :class:`ProtocolError`."""
    standing: Standing = _STANDING.read(decode_one(payload, NO_TAGS, MAX_ENVELOPE_DEPTH))
    return standing
