"""A Prepare and the Accept after it skip the handlers, but none of their duties."""

from __future__ import annotations

from itertools import product

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.limits import FIRST_ERA_BALLOTS, MAX_KEY_BYTES
from paxoskv.member.acceptor.answers import Answers
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import Ballot, Prepare, Promise, Voted
from paxoskv.paxos.requests import ACCEPT as ACCEPT_KIND
from paxoskv.paxos.requests import EARLY_ACCEPT, PREPARE, Array
from paxoskv.wire.frames import requests_payload
from tests.frozen.journal import state_of

from .serving import IDENTITY, ME, Serving, SlowDisk, accept

TAIL = b"t" * 8
ACCEPT = accept("foo")._replace(ballot=Ballot(1, ME[:8] + TAIL))

pytestmark = pytest.mark.usefixtures("small_journal")


async def test_r1_neither_phase_is_answered_before_it_is_on_disk(
    disk: SlowDisk, acceptor: Serving
) -> None:
    client = await acceptor.connect()
    prepare = Prepare(ACCEPT.instance, ACCEPT.ballot)
    for request, reply in [(prepare, Promise(None, -1)), (ACCEPT, Voted(0))]:
        disk.hold()
        await client.send(request)
        assert await client.is_silent()
        disk.go_on()
        assert await client.replies(request) == [reply]


async def test_the_promise_awaits_a_checkpoint_and_the_vote_the_change_log(
    acceptor: Serving,
) -> None:
    client, keys = await acceptor.connect(), acceptor.host.acceptor.keys
    await client.ask(Prepare(ACCEPT.instance, ACCEPT.ballot))
    assert keys.changed.find("foo") is not None
    await client.ask(ACCEPT)
    assert keys.log.slow_votes == {"foo"}


@pytest.mark.parametrize(
    "request_",
    [
        (PREPARE, "foo", 0, 0),
        (PREPARE, "foo", 0, -1),
        (PREPARE, "foo", 0, FIRST_ERA_BALLOTS + 1),
        (PREPARE, "foo", -1, 1),
        (PREPARE, "foo", -1, (1, TAIL)),
        (PREPARE, "k" * (MAX_KEY_BYTES + 1), 0, (1, TAIL)),
        (ACCEPT_KIND, "foo", -1, (1, TAIL), None, 1, b"v", False),
        (PREPARE, "k" * (MAX_KEY_BYTES + 1), 0, 1),
        (ACCEPT_KIND, "foo", 0, FIRST_ERA_BALLOTS + 1, None, 1, b"v", False),
        (ACCEPT_KIND, "foo", -1, 1, None, 1, b"v", False),
    ],
    ids=lambda request: repr(request)[:40],
)
def test_an_invalid_request_is_rejected(request_: Array) -> None:
    with pytest.raises(ProtocolError):
        Host(IDENTITY, Memory(), 1).answer(ME, requests_payload(1, [request_]))


@pytest.mark.parametrize(
    "ballot",
    [
        (),
        (1,),
        (1, TAIL, 1),
        (TAIL, 1),
        (1, TAIL[1:]),
        (1, TAIL + b"t"),
        (1, "t" * 8),
        (1, None),
        (0, TAIL),
        (-1, TAIL),
        (True, TAIL),
        (1.0, TAIL),
        (FIRST_ERA_BALLOTS + 1, TAIL),
    ],
    ids=repr,
)
def test_a_malformed_tail_is_rejected_and_changes_nothing(ballot: object) -> None:
    host = Host(IDENTITY, Memory(), 1)
    for request in [
        (PREPARE, "foo", 0, ballot),
        (ACCEPT_KIND, "foo", 0, ballot, None, 1, b"v", False),
        (EARLY_ACCEPT, "foo", 0, ballot, 1, b"v", IDENTITY.acceptor),
    ]:
        with pytest.raises(ProtocolError):
            host.answer(ME, requests_payload(1, [request]))
    assert not state_of(host)["registers"]


def test_r5_the_fast_paths_rank_ballots_as_the_handlers_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tails sort below, at and above the sender's own id."""
    ballots = [1, (1, b"a" * 8), (1, ME[8:]), (1, TAIL), (2, b"a" * 8)]
    requests = [(PREPARE, 0, each) for each in ballots]
    requests += [(ACCEPT_KIND, 0, each, None, 1, b"v", False) for each in ballots]

    def run() -> tuple[list[bytes], object]:
        host, responses = Host(IDENTITY, Memory(), 1), []
        for number, pair in enumerate(product(requests, repeat=2)):
            frame = [(kind, f"key {number}", *rest) for kind, *rest in pair]
            responses += host.pieces(host.answer(ME, requests_payload(number, frame)), ME)
        return responses, state_of(host)

    fast = run()
    for name in "_try_vote", "_try_promise":
        monkeypatch.setattr(Answers, name, lambda *_: False)
    assert run() == fast
