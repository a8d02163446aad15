"""What users can do with entries and errors: copy, pickle and inspect them."""

from __future__ import annotations

import copy
import inspect
import pickle

import pytest

from paxoskv import Compacted, Entry, Unavailable, VersionTaken
from paxoskv.paxos.messages import Proposal, ProposalId
from paxoskv.status import AcceptorStatus, ClusterStatus

ENTRY = Entry("键😀", 3, {"a": [1, None]})


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_an_entry_can_be_pickled(protocol: int) -> None:
    for entry in (ENTRY, Entry("foo", 0, None, deleted=True)):
        assert pickle.loads(pickle.dumps(entry, protocol)) == entry


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_an_error_can_be_pickled_with_its_attributes(protocol: int) -> None:
    proposal = Proposal(ProposalId(b"p" * 16, 1), b"v")
    taken = pickle.loads(pickle.dumps(VersionTaken(ENTRY), protocol))
    compacted = pickle.loads(pickle.dumps(Compacted(ENTRY), protocol))
    unavailable = pickle.loads(pickle.dumps(Unavailable("why", ENTRY, proposal), protocol))
    assert (taken.entry, compacted.latest, unavailable.maybe) == (ENTRY, ENTRY, ENTRY)
    assert unavailable.proposal == proposal
    assert str(unavailable).startswith("why; it may have been written")


def test_an_entry_can_be_copied_inspected_and_subclassed() -> None:
    assert copy.copy(ENTRY) == copy.deepcopy(ENTRY) == ENTRY
    assert repr(ENTRY) == "Entry(key='键😀', ver=3, val={'a': [1, None]}, deleted=False)"
    assert list(inspect.signature(Entry).parameters) == [
        "key",
        "ver",
        "val",
        "deleted",
        "ttl",
        "until",
    ]
    assert repr(Entry("foo", 0, 1, ttl=2.5)).endswith("deleted=False, ttl=2.5)")
    assert "tombstone" in (Entry.__doc__ or "")

    class Mine(Entry):
        pass

    assert Mine("foo", 0, 1).val == 1
    with pytest.raises(AttributeError):
        ENTRY.val = 5  # type: ignore[misc]


def test_a_status_that_release_0_5_has_pickled() -> None:
    old = (
        b"\x80\x04\x95q\x00\x00\x00\x00\x00\x00\x00\x8c\x0epaxoskv.status\x94\x8c\rClusterStatus"
        b"\x94\x93\x94)\x81\x94]\x94(]\x94h\x00\x8c\x0eAcceptorStatus\x94\x93\x94)\x81\x94]\x94("
        b"\x8c\x03a:1\x94\x8c\x02ff\x94\x8c\x00\x94G\x00\x00\x00\x00\x00\x00\x00\x00h\x0cK\x00K"
        b"\x00)h\x0cebaK\x01h\x0c\x89eb."
    )
    assert pickle.loads(old) == ClusterStatus([AcceptorStatus("a:1", "ff")], 1)


def test_an_entry_that_release_0_1_has_pickled() -> None:
    old = b"\x80\x02cpaxoskv.entry\nEntry\n)\x81](X\x03\x00\x00\x00fooK\x03K\x05\x89eb."
    assert pickle.loads(old) == Entry("foo", 3, 5)


def test_an_error_that_release_0_6_has_pickled() -> None:
    old = (
        b"\x80\x04\x95\xb8\x00\x00\x00\x00\x00\x00\x00\x8c\x0epaxoskv.errors\x8c\x0bUnavailabl"
        b"e\x93\x8c\x03why\x8c\rpaxoskv.entry\x8c\x05Entry\x93)\x81\x94](\x8c\x03fooK\x03K\x05"
        b"\x89NNeb\x8c\x16paxoskv.paxos.messages\x94\x8c\x08Proposal\x93h\x01\x8c\nProposalId\x93"
        b"C\x10ppppppppppppppppK\x01\x86\x81C\x01v\x86\x81\x94\x87R}(\x8c\x05maybeh\x00\x8c\x08"
        b"proposalh\x02ub."
    )
    error = pickle.loads(old)
    assert (error.reason, error.maybe) == ("why", Entry("foo", 3, 5))
    assert error.proposal == Proposal(ProposalId(b"p" * 16, 1), b"v")
    assert b"_primitives" not in pickle.dumps(error)  # that release could not import it
