"""A directory has all that it has attested, and an old copy lacks something."""

from __future__ import annotations

from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxoskv._base.identity import Address, new_cluster, new_id
from paxoskv.member.storage import history
from paxoskv.member.storage.history import History

ME, OTHER = new_cluster([Address("a", 1), Address("b", 1)])


def start(before: History | None, position: int) -> History:
    return History(ME, before and before.row, new_id(), position)


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), max_size=8))
def test_r10_a_directory_has_all_that_it_has_attested(starts: list[tuple[int, int]]) -> None:
    current, attested = start(None, 0), list[bytes]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(history, "MAX_STARTS", 3)
        for synced, unsynced_but_kept in starts:
            current.synced += synced
            attested.append(current.attest())
            current = start(current, current.synced + unsynced_but_kept)
            assert not any(map(current.lacks, attested))
            assert len(current.row) <= 3 * len(start(None, 0).row)


def test_r10_a_copy_lacks_later_starts_even_without_later_records() -> None:
    copy = start(None, 5)
    second = start(copy, 5)
    third = start(second, 5)
    assert start(copy, 5).lacks(second.attest())
    assert start(copy, 5).lacks(third.attest())
    assert start(None, 0).lacks(start(None, 0).attest())


@pytest.mark.parametrize("restarts", [1, history.MAX_STARTS + 1])
def test_r10_a_snapshot_lacks_the_end_of_its_start_whatever_it_writes_later(restarts: int) -> None:
    original = start(None, 0)
    original.synced = 7
    early = original.attest()
    original.synced = 8
    snapshot = original
    for _ in range(restarts):
        snapshot = start(snapshot, 7)
    snapshot.synced = 100
    assert snapshot.lacks(original.attest())
    assert not snapshot.lacks(early)


def test_r10_only_an_intact_attestation_of_its_own_is_evidence() -> None:
    wiped, evidence = start(None, 0), start(None, 9).attest()
    assert wiped.lacks(evidence)
    for index, byte in enumerate(evidence):
        assert not wiped.lacks(evidence[:index])
        assert not wiped.lacks(evidence[:index] + bytes([byte ^ 1]) + evidence[index + 1 :])
    for stranger in (OTHER, ME._replace(cluster=new_id())):
        assert not wiped.lacks(History(stranger, None, new_id(), 9).attest())


ONE, TWO, THREE = (each * 16 for each in (b"1", b"2", b"3"))


def test_r10_a_snapshot_with_memory_lacks_what_it_has_not_told_that_witness() -> None:
    original = start(None, 5)
    early = original.tell(ONE)
    snapshot = deepcopy(original)
    original.synced = snapshot.synced = 9
    late, attested = original.tell(ONE), original.attest(TWO)
    snapshot.tell(THREE)
    assert early < late
    assert [each.has_told(early) for each in (original, snapshot)] == [True, True]
    assert [each.has_told(late) for each in (original, snapshot)] == [True, False]
    assert [each.lacks(attested, TWO) for each in (original, snapshot)] == [False, True]


@given(st.lists(st.tuples(st.sampled_from([ONE, TWO, THREE, ME.acceptor]), st.integers(0, 2))))
def test_r12_a_witness_that_has_left_the_table_is_not_refused(
    steps: list[tuple[bytes, int]],
) -> None:
    current, told = start(None, 0), list[bytes]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(history, "MAX_WITNESSES", 2)
        for witness, synced in steps:
            current.synced += synced
            told.append(current.tell(witness))
            assert all(map(current.has_told, told))
            assert len(current._told) <= 2


def test_a_point_of_another_length_was_not_told() -> None:
    current = start(None, 0)
    told = current.tell(ONE)
    assert not any(map(current.has_told, [b"", told[:-1], told + b"x"]))
