"""A client understands how a member of 0.15.0 greets, or no rolling upgrade would work."""

from __future__ import annotations

from typing import Any

import cbor2
import pytest
import trio

from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.rights import Rights
from paxoskv.client.links._handshake import receive_greeting
from paxoskv.errors import ProtocolError
from paxoskv.wire.epochs import epoch_array
from paxoskv.wire.frames import frame
from paxoskv.wire.greeting import Greeting

MEMBER, OTHER = new_cluster([Address("127.0.0.1", 1), Address("127.0.0.1", 2)])
BASE = 1_800_000_000_000_000
FOUND = OTHER.acceptor, b"n" * 16

# These are spelled out, because a change of the product's own copies must fail here.
RESTORED = "this cluster was restored from a backup; upgrade paxoskv on this client to use it"
LIMITED = "this certificate has limited rights; upgrade paxoskv on this client to use it"


class Received:
    """A stream that delivers its data in pieces of one size."""

    def __init__(self, data: bytes, size: int) -> None:
        self._pieces = (data[at : at + size] for at in range(0, len(data), size))

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        return next(self._pieces, b"")


async def greet(notice: str, lowest: int, rest: list[Any], size: int) -> Greeting:
    head = ["paxoskv", [lowest, 16], MEMBER.cluster, MEMBER.acceptor]
    data = frame(cbor2.dumps([notice])) if notice else b""
    data += frame(cbor2.dumps([*head, *epoch_array(MEMBER.first_epoch), [], *rest]))
    stream: Any = Received(data, size)
    return await receive_greeting(stream)


@pytest.mark.parametrize("size", [1, 4096])
@pytest.mark.parametrize(
    ("notice", "lowest", "rest", "fields"),
    [
        ("", 6, [0], {}),
        ("", 6, [0, [FOUND]], {"found": (FOUND,)}),
        ("", 6, [0, [], None, True], {"is_short": True}),
        (RESTORED, 7, [BASE], {}),
        (LIMITED, 10, [BASE, [], [["a/"], ["b/"]], False], {"rights": Rights(("a/",), ("b/",))}),
    ],
    ids=["from init", "found", "short of space", "from bootstrap", "limited"],
)
async def test_each_greeting_of_the_previous_release_is_understood(
    notice: str, lowest: int, rest: list[Any], fields: dict[str, Any], size: int
) -> None:
    plain = Greeting(MEMBER.cluster, MEMBER.acceptor, MEMBER.first_epoch, (), rest[0], 16)
    assert await greet(notice, lowest, rest, size) == plain._replace(**fields)


async def test_any_other_text_before_a_greeting_is_a_farewell() -> None:
    with pytest.raises(ProtocolError, match="too many connections"):
        await greet("too many connections", 6, [0], 4096)
