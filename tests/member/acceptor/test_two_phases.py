"""A Prepare and the Accept after it skip the handlers, but none of their duties."""

from __future__ import annotations

import pytest

from paxoskv.errors import ProtocolError
from paxoskv.limits import FIRST_ERA_BALLOTS, MAX_KEY_BYTES
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.keys import Memory
from paxoskv.paxos.messages import Prepare, Promise, Voted
from paxoskv.paxos.requests import ACCEPT as ACCEPT_KIND
from paxoskv.paxos.requests import PREPARE, Array
from paxoskv.wire.frames import requests_payload

from .serving import IDENTITY, ME, Serving, SlowDisk, accept

ACCEPT = accept("foo")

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
        (PREPARE, "k" * (MAX_KEY_BYTES + 1), 0, 1),
        (ACCEPT_KIND, "foo", 0, FIRST_ERA_BALLOTS + 1, None, 1, b"v", False),
        (ACCEPT_KIND, "foo", -1, 1, None, 1, b"v", False),
    ],
    ids=lambda request: repr(request)[:40],
)
def test_an_invalid_request_is_rejected(request_: Array) -> None:
    with pytest.raises(ProtocolError):
        Host(IDENTITY, Memory(), 1).answer(ME, requests_payload(1, [request_]))
