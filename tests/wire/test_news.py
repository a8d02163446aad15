"""What travels for watches. No byte of it is trusted."""

from __future__ import annotations

from typing import Any

import cbor2
import pytest

from paxoskv.errors import ProtocolError
from paxoskv.limits import MAX_NUMBER, MAX_PAGE_KEYS, MAX_VERSION
from paxoskv.paxos.messages import NO_TOP, LatestChosen, Proposal, ProposalId
from paxoskv.wire.codec import is_answer, read_reply, read_request, reply_array, to_array
from paxoskv.wire.messages import (
    FOLLOW,
    FORGET,
    WATCH,
    AnyReply,
    AnyRequest,
    Changes,
    Follow,
    Forget,
    Watch,
    size_of,
)

ME = b"m" * 16
LIFE = b"l" * 16
KNOWN = Proposal(ProposalId(ME, 1), b"value")
CHOSEN = [ME, 1, b"value"]


def travelled(array: object) -> Any:
    return cbor2.loads(cbor2.dumps(array))


@pytest.mark.parametrize(
    "request_",
    [
        Watch("foo", NO_TOP),
        Watch("foo", MAX_VERSION),
        Forget(0),
        Follow("", b"", 0),
        Follow("f", LIFE, MAX_NUMBER),
    ],
)
def test_a_request_arrives_as_it_was(request_: AnyRequest) -> None:
    assert read_request(travelled(to_array(request_, ME)), ME) == request_


@pytest.mark.parametrize(
    "reply",
    [
        Changes(LIFE, 5, None),
        Changes(LIFE, 5, ()),
        Changes(LIFE, 5, (("foo", 1, KNOWN), ("far", 0, KNOWN._replace(value=None)))),
    ],
)
def test_a_reply_arrives_as_it_was(reply: AnyReply) -> None:
    data = cbor2.dumps(reply_array(reply))
    assert read_reply(cbor2.loads(data)) == reply
    assert size_of(reply) + 64 >= len(data)


@pytest.mark.parametrize(
    "array",
    [
        [WATCH, "foo"],
        [WATCH, "", 1],
        [WATCH, "foo", -2],
        [WATCH, "foo", MAX_VERSION + 1],
        [WATCH, "foo", True],
        [FORGET, -1],
        [FORGET, MAX_NUMBER + 1],
        [FORGET, "1"],
        [FOLLOW, "f", LIFE],
        [FOLLOW, None, LIFE, 0],
        [FOLLOW, "f" * 2000, LIFE, 0],
        [FOLLOW, "f", b"short", 0],
        [FOLLOW, "f", "", 0],
        [FOLLOW, "f", LIFE, -1],
    ],
)
def test_anything_else_is_no_request(array: list[Any]) -> None:
    with pytest.raises(ProtocolError):
        read_request(array, ME)


@pytest.mark.parametrize(
    "array",
    [
        [11, LIFE, 0],
        [11, None, 0, None],
        [11, LIFE, -1, None],
        [11, LIFE, 0, {}],
        [11, LIFE, 0, [["foo", 0]]],
        [11, LIFE, 0, [["foo", 0, None]]],
        [11, LIFE, 0, [["", 0, CHOSEN]]],
        [11, LIFE, 0, [["foo", NO_TOP, CHOSEN]]],
        [11, LIFE, 0, [["foo", 0, [0, b"", *CHOSEN, False]]]],
        [11, LIFE, 0, [["foo", 0, CHOSEN]] * (MAX_PAGE_KEYS + 1)],
    ],
)
def test_anything_else_is_no_reply(array: list[Any]) -> None:
    with pytest.raises(ProtocolError):
        read_reply(array)


def answers(reply: AnyReply, request: AnyRequest) -> bool:
    return is_answer(reply, to_array(request, ME), ME)


def test_a_reply_must_fit_its_request() -> None:
    watch, follow = Watch("foo", 3), Follow("f", LIFE, 3)
    assert answers(LatestChosen(4, KNOWN), watch)
    assert answers(LatestChosen(NO_TOP, None), watch)
    assert answers(Changes(LIFE, 4, (("foo", 0, KNOWN),)), follow)
    assert answers(Changes(b"n" * 16, 0, None), follow)
    assert not answers(LatestChosen(3, KNOWN), watch), "that is known"
    assert not answers(LatestChosen(3, None), watch)
    assert not answers(Changes(LIFE, 4, ()), watch)
    assert not answers(Changes(LIFE, 4, (("bar", 0, KNOWN),)), follow)
    assert not answers(Changes(b"n" * 16, 4, ()), follow)
    assert not answers(Changes(LIFE, 2, ()), follow), "places only rise"
