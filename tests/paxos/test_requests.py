"""Requests as arrays, and their usual answers."""

from __future__ import annotations

from itertools import product
from typing import get_args

import pytest

from paxoskv.paxos.messages import (
    END,
    FAST,
    Accept,
    Ballot,
    Commit,
    Cursor,
    Drop,
    Fetch,
    Find,
    Follow,
    Forget,
    Instance,
    Pass,
    Prepare,
    Proposal,
    ProposalId,
    Read,
    ReadLog,
    Reclaim,
    Request,
    Scan,
    Status,
    Survey,
    Trace,
    Turn,
    Unanimous,
    Watch,
    answers,
)
from paxoskv.paxos.requests import implicit_reply, to_array, to_request

ME, OTHER = b"m" * 16, b"o" * 16
FOO = Instance("foo", 7)
PROPOSALS = [
    Proposal(ProposalId(owner, 3), value) for owner in (ME, OTHER) for value in (b"", b"x", None)
]
REQUESTS: list[Request] = [
    Read(FOO),
    Prepare(FOO, Ballot(5, ME)),
    *[Accept(FOO, *each) for each in product([FAST, Ballot(5, ME)], PROPOSALS, [False, True])],
    *[Commit(FOO, each.id, told) for each in PROPOSALS for told in (None, each)],
    Find("foo", END),
    Find("foo", 3),
    Scan("f", ""),
    Status(),
    Turn("foo"),
    Pass("foo"),
    Watch("foo", 7),
    Forget(3),
    Follow("f", b"l" * 16, 4),
    Survey(FOO, (FOO,)),
    Fetch((FOO,)),
    Drop(FOO),
    Trace(b"", 0),
    Reclaim(),
    Unanimous(b"foo\xff7\xff"),
    ReadLog(Cursor(2, 7, "foo"), None),
]


def test_every_kind_of_request_is_tried() -> None:
    assert {type(request) for request in REQUESTS} == {*get_args(Request)}


@pytest.mark.parametrize("request_", REQUESTS, ids=str)
def test_a_request_comes_back_equal(request_: Request) -> None:
    array = to_array(request_, ME)
    back = to_request(array, ME)
    assert (type(back), back) == (type(request_), request_)
    assert to_array(back, ME) == array


@pytest.mark.parametrize("request_", REQUESTS, ids=str)
def test_a_usual_answer_is_an_answer(request_: Request) -> None:
    answer = implicit_reply(to_array(request_, ME))
    has_none = isinstance(
        request_, Scan | Status | Turn | Watch | Follow | Survey | Fetch | Trace | ReadLog | Reclaim
    )
    assert has_none if answer is None else answers(answer, request_)


def test_r5_nobody_sends_a_ballot_of_another() -> None:
    for request in (Prepare(FOO, Ballot(1, OTHER)), Accept(FOO, Ballot(1, OTHER), PROPOSALS[0])):
        with pytest.raises(AssertionError, match="its proposer's own"):
            to_array(request, ME)
