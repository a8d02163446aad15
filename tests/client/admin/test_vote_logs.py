"""The reader of vote logs, against the logs that acceptors keep."""

from __future__ import annotations

import pytest
import trio

from paxoskv.client.admin.vote_logs import START_LOG, VoteLogReader
from paxoskv.limits import MAX_VOTE_LOG, MAX_VOTE_LOG_PAGE
from paxoskv.member.acceptor._vote_log import VoteLog
from paxoskv.paxos.messages import AcceptorId, Instance
from paxoskv.wire.messages import Trace, Traced


class Logs:
    """The vote logs of two acceptors, and what a reader has found in them."""

    def __init__(self) -> None:
        self.of = {b"a": VoteLog(), b"b": VoteLog()}
        self.down: set[AcceptorId] = set()
        self.requests = 0
        self.found: list[Instance] = []
        self.gaps: list[AcceptorId] = []
        self.reader = VoteLogReader(self._ask, self.found.extend, self.gaps.append)

    async def _ask(self, acceptor: AcceptorId, trace: Trace) -> Traced | None:
        self.requests += 1
        return None if acceptor in self.down else self.of[acceptor].since(trace)


@pytest.fixture
async def logs() -> Logs:
    logs = Logs()
    for acceptor, log in logs.of.items():
        log.add([("earlier", 0)])
        logs.reader.continue_after(acceptor, log.since(START_LOG))
    return logs


@pytest.mark.parametrize(("extra", "pages"), [(-1, 1), (0, 2), (1, 2)])
async def test_r13_each_log_is_read_to_its_end_and_only_once(
    logs: Logs, extra: int, pages: int
) -> None:
    many = [(f"key{number}", 0) for number in range(MAX_VOTE_LOG_PAGE + extra)]
    logs.of[b"a"].add(many)
    logs.of[b"b"].add([("other", 3)])
    for requests in (pages + 1, pages + 3):
        await logs.reader.read(logs.of)
        assert sorted(logs.found) == sorted([*many, ("other", 3)])
        assert (logs.reader.votes, logs.requests, logs.gaps) == (len(many) + 1, requests, [])


async def test_r13_a_gap_is_reported_once_and_reading_continues_after_it(logs: Logs) -> None:
    logs.of[b"a"] = VoteLog()  # a restart
    for key in ("before", "after"):
        logs.of[b"a"].add([(key, 0)])
        await logs.reader.read(logs.of)
    assert (logs.gaps, logs.found) == ([b"a"], [Instance("after", 0)])


@pytest.mark.heavy
@pytest.mark.parametrize("votes", [MAX_VOTE_LOG, MAX_VOTE_LOG + 1])
async def test_a_burst_between_two_reads_does_not_outpace_the_reader(
    logs: Logs, votes: int
) -> None:
    logs.of[b"a"].add([("key", 0)] * votes)
    await logs.reader.read_unless_outpaced(logs.of)
    assert not logs.reader.is_outpaced
    assert (logs.reader.votes, logs.gaps) == ((0, [b"a"]) if votes > MAX_VOTE_LOG else (votes, []))


@pytest.mark.heavy
async def test_a_log_that_overflows_again_outpaces_the_reader(logs: Logs) -> None:
    """Otherwise a change of members would begin its copy anew for ever."""
    for is_outpaced in False, True:
        for log in logs.of.values():
            log.add([("key", 0)] * (MAX_VOTE_LOG + 1))
        await logs.reader.read_unless_outpaced(logs.of)
        assert logs.reader.is_outpaced == is_outpaced


async def test_a_log_that_gives_no_reply_keeps_its_position(logs: Logs) -> None:
    logs.of[b"a"].add([("key", 0)])
    logs.down.add(b"a")
    await logs.reader.read(logs.of)
    assert not logs.found
    logs.down.clear()
    await logs.reader.read(logs.of)
    assert (logs.gaps, logs.found) == ([], [Instance("key", 0)])


async def test_a_periodic_read_counts_from_the_latest_read_of_any_kind(logs, autojump_clock):
    requests = []
    for every in (3, 3, 0, 3, 3, 3):
        await logs.reader.read([b"a"], every=every)
        requests.append(logs.requests)
        await trio.sleep(1)
    assert requests == [1, 1, 2, 2, 2, 3]
