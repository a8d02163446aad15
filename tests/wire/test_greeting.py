"""Greetings: both sides use the highest version that they have in common."""

from __future__ import annotations

from typing import Any

import cbor2
import pytest

from paxoskv.errors import ProtocolError
from paxoskv.identity import Address, new_cluster
from paxoskv.wire.frames import FrameBuffer
from paxoskv.wire.greeting import (
    HIGHEST,
    LOWEST,
    decode_greeting,
    decode_hello,
    encode_greeting,
    encode_hello,
)

IDENTITY = new_cluster([Address("127.0.0.1", 1), Address("::1", 2)])[1]
GREETING = IDENTITY.cluster, IDENTITY.acceptor, IDENTITY.first_epoch, ()
CLIENT = b"c" * 16


def items_of(data: bytes) -> list[Any]:
    (payload,) = FrameBuffer().feed(data)
    items: list[Any] = cbor2.loads(payload)
    return items


def test_both_sides_introduce_themselves() -> None:
    assert decode_greeting(cbor2.dumps(items_of(encode_greeting(IDENTITY)))) == GREETING
    assert decode_hello(cbor2.dumps(items_of(encode_hello(CLIENT)))) == CLIENT


def test_an_acceptor_names_the_members_that_it_cannot_reach() -> None:
    member = IDENTITY.members[0].id
    items = items_of(encode_greeting(IDENTITY, None, [member, b"no member"]))
    assert items[:7] == items_of(encode_greeting(IDENTITY)), "earlier releases read only these"
    assert decode_greeting(cbor2.dumps(items)).unreachable == (member,)


@pytest.mark.parametrize("versions", [[1, HIGHEST + 9], [LOWEST, HIGHEST + 1], [1, LOWEST]])
def test_a_later_release_may_speak_more_and_say_more(versions: list[int]) -> None:
    greeting, hello = items_of(encode_greeting(IDENTITY)), items_of(encode_hello(CLIENT))
    greeting[1] = hello[1] = versions
    assert decode_greeting(cbor2.dumps([*greeting, "more"])) == GREETING
    assert decode_hello(cbor2.dumps([*hello, {"more": 1}])) == CLIENT


@pytest.mark.parametrize(
    ("versions", "spoken"),
    [(5, "5"), ([HIGHEST + 1, HIGHEST + 2], f"{HIGHEST + 1} to {HIGHEST + 2}"), ([1, 1], "1")],
)
def test_without_a_common_version_both_sides_say_so(versions: Any, spoken: str) -> None:
    greeting, hello = items_of(encode_greeting(IDENTITY)), items_of(encode_hello(CLIENT))
    greeting[1] = hello[1] = versions
    for decode, items in ((decode_greeting, greeting), (decode_hello, hello)):
        with pytest.raises(ProtocolError, match=f"speaks version {spoken} of the protocol"):
            decode(cbor2.dumps(items))


@pytest.mark.parametrize("at", range(7))
def test_a_greeting_with_a_bad_item_is_refused(at: int) -> None:
    greeting = items_of(encode_greeting(IDENTITY))
    greeting[at] = [["x"]]
    with pytest.raises(ProtocolError):
        decode_greeting(cbor2.dumps(greeting))


def test_an_epoch_has_one_list_of_different_members_and_a_change_two() -> None:
    *head, members, _, _ = items_of(encode_greeting(IDENTITY))
    assert (
        decode_greeting(cbor2.dumps([*head, members[:1], 1, members])).epoch.coming
        == IDENTITY.members
    )
    for epoch in ([[], 0, []], [members, 1, []], [members, 2, members], [members * 2, 0, []]):
        with pytest.raises(ProtocolError):
            decode_greeting(cbor2.dumps([*head, *epoch]))


def test_what_speaks_another_protocol_is_no_acceptor() -> None:
    for data in (cbor2.dumps("HTTP/1.1"), cbor2.dumps([]), cbor2.dumps(["other", [6, 6]])):
        with pytest.raises(ProtocolError, match="does not greet as a paxoskv acceptor"):
            decode_greeting(data)
