"""Addresses as people write them."""

from __future__ import annotations

import pytest

from paxoskv._base.identity import parse_address


@pytest.mark.parametrize(
    ("text", "same"),
    [
        ("Host-1.Example:3331", "host-1.example:3331"),
        ("[2001:DB8::0:1]:3331", "[2001:db8::1]:3331"),
        ("[FE80::1%br-lan]:3331", "[fe80::1%br-lan]:3331"),
        ("[fe80::1%Eth0]:3331", "[fe80::1%Eth0]:3331"),
        ("[fe80::1%eth0.100]:3331", "[fe80::1%eth0.100]:3331"),
    ],
)
def test_one_spelling_of_each_address(text: str, same: str) -> None:
    address = parse_address(text)
    assert str(address) == same
    assert parse_address(same) == address


@pytest.mark.parametrize(
    "text", ["host", "[fe80::1%]:1", "[fe80::1%a b]:1", "[fe80::1%a%b]:1", "[host]:1", "host%a:1"]
)
def test_what_is_no_address(text: str) -> None:
    with pytest.raises(ValueError, match="is no address"):
        parse_address(text)
