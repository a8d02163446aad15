"""The identities of clusters and acceptors, and the addresses of acceptors (rule R10).

In each epoch, a cluster is a set of acceptor identities. Clients count votes by identity. An
address only says where to look for an acceptor.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Sequence
from ipaddress import IPv6Address
from typing import Final, NamedTuple

from .limits import MAX_ACCEPTORS

ID_BYTES: Final = 16
"""The length of the random ids of clusters, acceptors and proposers."""

_EVERYWHERE: Final = "0.0.0.0", "::"  # noqa: S104 - refused, for no client can connect to these


def new_id() -> bytes:
    """Return a new random id, which no other cluster, acceptor or proposer has."""
    return secrets.token_bytes(ID_BYTES)


class Address(NamedTuple):
    """Where an acceptor listens. ``str(address)`` is ``HOST:PORT``, or ``[IPV6]:PORT``."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


_ADDRESS: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]+(?:%[\w.~-]+)?)\]|([^\s:\[\]/@\"\\]+)):([0-9]{1,5})", re.ASCII
)


def parse_address(text: object, *, lowest_port: int = 1) -> Address:
    """Parse an address: ``HOST:PORT``, or ``[IPV6]:PORT``.

    Capital letters become small ones, but not in ``[fe80::1%Eth0]:3331``: there, ``Eth0`` is the
    name of a network interface.

    Args:
        text: the address.
        lowest_port: the lowest port that is allowed; 0 for an address to listen at, where it means
            any free port.

    Raises:
        TypeError: it is no ``str``.
        ValueError: it is no such address, or the port is below ``lowest_port``.
    """
    if not isinstance(text, str):
        raise TypeError(f"an address is a str like '127.0.0.1:3331', not {type(text).__name__}")
    match = _ADDRESS.fullmatch(text)
    if match is None or not text.isprintable():
        raise ValueError(f"{text!r} is no address; write HOST:PORT, or [IPV6]:PORT")
    port = int(match[3])
    if not lowest_port <= port <= 65535:
        raise ValueError(f"{text!r} is no address; a port is between {lowest_port} and 65535")
    host = match[1] or match[2].lower()
    try:
        if match[1]:
            host = str(IPv6Address(host))  # the same host may be written in several ways
        else:
            host.encode("idna")
    except ValueError:
        raise ValueError(f"{text!r} is no address; its host is no name") from None
    if match[2] and not all(letter.isalnum() or letter in "-_." for letter in host):
        raise ValueError(f"{text!r} is no address; its host is no name")
    return Address(host, port)


def split_addresses(text: str) -> list[str]:
    """Split a list of addresses at commas, semicolons and white space, and drop empty items."""
    return re.findall(r"[^\s,;]+", text)


def parse_addresses(texts: Iterable[object], *, may_be_none: bool = False) -> tuple[Address, ...]:
    """Parse addresses, and drop repeated ones.

    Raises:
        TypeError: ``texts`` is no collection of ``str``.
        ValueError: it is empty and may not be, or one of them is no address.
    """
    if isinstance(texts, str | bytes) or not isinstance(texts, Iterable):
        raise TypeError("addresses come in a list, also when there is only one")
    addresses = tuple(dict.fromkeys(parse_address(text) for text in texts))
    if not addresses and not may_be_none:
        raise ValueError("at least one address of the cluster is needed")
    return addresses


class Member(NamedTuple):
    """One acceptor of a cluster: its id, and the address at which clients look for it."""

    id: bytes
    address: Address


def addresses_of(members: Iterable[Member]) -> str:
    """Return the addresses of members as ``--cluster`` takes them."""
    return ",".join(str(member.address) for member in members)


class Epoch(NamedTuple):
    """Who the members of a cluster are for a time; see :mod:`paxoskv.paxos.eras`.

    Attributes:
        number: counts the epochs of the cluster, from 0.
        members: the members; in a change, the old ones.
        coming: in a change, the members after it. Otherwise there are none.
    """

    number: int
    members: tuple[Member, ...]
    coming: tuple[Member, ...] = ()

    @property
    def everybody(self) -> dict[bytes, Address]:
        """The addresses of the members of both lists, by their ids."""
        return dict(self.members + self.coming)


class Identity(NamedTuple):
    """The identity of an acceptor, as it was made. The ids never change. Only addresses may.

    Attributes:
        cluster: the id of its cluster.
        acceptor: its own id.
        members: the acceptors that were made together, itself included: the first members of the
            cluster, or a newcomer alone.
        token_base: what clients add to the version of a lock to get its fencing token. It is 0,
            or for a cluster that was restored from a backup, that time in microseconds since 1970.
    """

    cluster: bytes
    acceptor: bytes
    members: tuple[Member, ...]
    token_base: int = 0

    @property
    def address(self) -> Address:
        """The address at which clients look for this acceptor."""
        return next(member.address for member in self.members if member.id == self.acceptor)

    @property
    def first_epoch(self) -> Epoch:
        """The epoch with which the cluster began, if this is one of its first members."""
        return Epoch(0, self.members)

    def check(self) -> None:
        """Check that the members can form a cluster, and that the acceptor is one of them.

        Raises:
            ValueError: they cannot, or it is not; the message says why.
        """
        ids = {member.id for member in self.members}
        if not 1 <= len(self.members) <= MAX_ACCEPTORS:
            raise ValueError(
                f"a cluster has 1 to {MAX_ACCEPTORS} acceptors, not {len(self.members)}"
            )
        if len(ids) < len(self.members):
            raise ValueError("two members have the same id")
        if len({member.address for member in self.members}) < len(self.members):
            raise ValueError("two members have the same address")
        if self.acceptor not in ids:
            raise ValueError("the acceptor is not among the members")


def new_cluster(addresses: Sequence[Address]) -> list[Identity]:
    """Make a new cluster with an acceptor at each address, and return their identities.

    Raises:
        ValueError: there are no addresses or too many, one of them occurs twice, or clients cannot
            connect to one of them.
    """
    for address in addresses:
        if address.host in _EVERYWHERE:
            raise ValueError(
                f"nobody finds an acceptor at {address}: give the address of its machine, and "
                f"`serve --listen {address}` if it is to listen on all that the machine has"
            )
    cluster = new_id()
    members = tuple(Member(new_id(), address) for address in addresses)
    identities = [Identity(cluster, member.id, members) for member in members]
    if not identities:
        raise ValueError("a cluster needs at least one address")
    identities[0].check()
    return identities
