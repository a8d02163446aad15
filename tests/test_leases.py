"""What an encoded value says of its expiry, and who may rely on it."""

from __future__ import annotations

import os

import pytest

from paxoskv import TooLarge, leases
from paxoskv._base.arguments import check_ttl
from paxoskv.errors import ProtocolError
from paxoskv.leases import LEASED, bare, lease_of, leased
from paxoskv.limits import LEASE_BYTES, MAX_ENCODED_VALUE_BYTES, MAX_TTL, MAX_VALUE_BYTES
from paxoskv.values import alike, encode_value, to_entry

FIVE = encode_value(5)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time, which a test may set."""
    clock = [1000.0]
    monkeypatch.setattr(leases, "now", lambda: clock[0])
    return clock


def test_the_process_that_made_a_lease_may_rely_on_nine_tenths_of_it(clock: list[float]) -> None:
    value = leased(FIVE, 10)
    clock[0] += 100  # it counts from when the lease was made, not from when it is looked at
    entry = to_entry("foo", 0, value)
    assert (entry.val, entry.ttl, entry.until) == (5, 10.0, 1009.0)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")  # pytest has threads
def test_another_process_may_rely_on_nothing() -> None:
    value = leased(FIVE, 10)
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.write(writing, repr(to_entry("foo", 0, value)).encode())
        os._exit(0)
    os.wait()
    assert os.read(reading, 1000) == b"Entry(key='foo', ver=0, val=5, deleted=False, ttl=10.0)"


def test_values_are_alike_if_only_their_lease_bytes_differ(clock: list[float]) -> None:
    value = leased(FIVE, 10)
    clock[0] += 1
    again = leased(FIVE, 10)
    assert value != again
    assert alike(value, again)
    assert alike(None, None)
    for other in (leased(FIVE, 11), leased(encode_value(6), 10), FIVE, b"", None):
        assert not alike(value, other)
        assert not alike(other, value)


def test_a_kept_lease_is_the_same(clock: list[float]) -> None:
    value = leased(FIVE, 10)
    clock[0] += 1
    assert leased(FIVE, 20, value) == value
    assert lease_of(leased(FIVE, 20, FIVE)) == lease_of(leased(FIVE, 20))
    assert leased(FIVE, None, FIVE) == FIVE


def test_a_value_that_expires_may_be_as_large_as_others() -> None:
    largest = encode_value("x" * MAX_VALUE_BYTES)
    assert len(leased(largest, 10)) == MAX_ENCODED_VALUE_BYTES
    with pytest.raises(TooLarge):
        encode_value("x" * (MAX_VALUE_BYTES + 1))


def test_a_head_without_a_value_is_an_error_for_clients_alone() -> None:
    for size in range(1, LEASE_BYTES + 1):
        value = leased(FIVE, 10)[:size]
        assert value[0] == LEASED
        lease_of(value)
        bare(value)
        with pytest.raises(ProtocolError, match="'foo' version 7"):
            to_entry("foo", 7, value)


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), MAX_TTL * 2, 10**400])
def test_a_ttl_has_limits(ttl: float) -> None:
    with pytest.raises(ValueError, match="a ttl is"):
        check_ttl(ttl)


@pytest.mark.parametrize("ttl", ["5", True, b"", [1]])
def test_a_ttl_is_a_number(ttl: object) -> None:
    with pytest.raises(TypeError, match="a ttl is a number of seconds"):
        check_ttl(ttl)


def test_a_ttl_has_milliseconds() -> None:
    for ttl, counted in ((0.25, 0.25), (0.0001, 0.001), (1.2345, 1.234), (MAX_TTL, MAX_TTL)):
        lease = lease_of(leased(FIVE, ttl))
        assert lease is not None
        assert lease.ttl == counted
