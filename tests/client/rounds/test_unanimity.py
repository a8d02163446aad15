"""Which versions a client reports as unanimous."""

from __future__ import annotations

from unittest.mock import Mock

from paxoskv.client.rounds import _unanimity
from paxoskv.paxos.requests import ACCEPT
from paxoskv.wire.changelog import decode_entries


def test_only_votes_at_ballot_0_are_reported(monkeypatch):
    monkeypatch.setattr(_unanimity, "REPORT_BYTES", 1)
    accepts = [(ACCEPT, key, 7, n, None, n, b"\x01", False) for n, key in enumerate("ab")]
    cluster, members = Mock(links={}, quorums=Mock(epoch=0)), dict.fromkeys(range(5))
    round_ = Mock(requests=accepts, slow_path={}, responded=members, quorums=cluster.quorums)
    _unanimity.Unanimity(cluster).track(round_, Mock(links=members, outstanding={}))
    [(_, entries)] = cluster.frame.call_args.args[0]
    assert decode_entries(entries) == {"a": 7}
