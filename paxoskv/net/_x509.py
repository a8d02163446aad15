"""Reads the names and the dates of a certificate (RFC 5280, section 4.1).

:mod:`ssl` decodes only CAs and verified peers, so it cannot tell when a gateway's own certificate
expires, and ``cryptography`` is optional. This is for expiry and warnings, not authentication.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from hashlib import sha256
from typing import Final, NamedTuple

_VERSION_TAG: Final = 0xA0
_EXTENSIONS_TAG: Final = 0xA3
_URI_TAG: Final = 0x86
_UTC_TIME_TAG: Final = 0x17
_COMMON_NAME: Final = b"\x55\x04\x03"  # the object identifier 2.5.4.3
_ALTERNATIVE_NAMES: Final = b"\x55\x1d\x11"  # 2.5.29.17


class Validity(NamedTuple):
    """The validity period of a certificate.

    Attributes:
        name: the common name of its subject; "" if it has none.
        start, end: Unix times.
    """

    name: str
    start: float
    end: float


def read_validity(der: bytes) -> Validity:
    """Return the validity of a certificate.

    Raises:
        ValueError: the certificate is malformed.
    """
    fields = [value for tag, value in _elements(signed_part(der)) if tag != _VERSION_TAG]
    _serial, _algorithm, _issuer, period, subject, *_ = fields
    start, end = (_unix_time(*each) for each in _elements(period))
    name = ""
    for _, attributes in _elements(subject):
        for _, attribute in _elements(attributes):
            (_, kind), (_, value) = _elements(attribute)
            if kind == _COMMON_NAME:
                name = value.decode(errors="replace")
    return Validity(name, start, end)


def read_uris(der: bytes) -> Iterator[str]:
    """Yield the URIs among the alternative names. The errors are those of :func:`read_validity`."""
    extensions = dict(_elements(signed_part(der))).get(_EXTENSIONS_TAG)
    for _, extension in _elements(_contents(extensions)) if extensions else ():
        (_, kind), *_, (_, value) = _elements(extension)
        if kind == _ALTERNATIVE_NAMES:
            names = _elements(_contents(value))
            yield from (name.decode(errors="replace") for tag, name in names if tag == _URI_TAG)


def signed_part(der: bytes) -> bytes:
    """Return a certificate's fields, without its signature and any trust settings after it."""
    return _contents(_contents(der))


def fingerprint(der: bytes) -> bytes:
    """Return the SHA-256 of a certificate, without any trust settings after it."""
    contents = _contents(der)
    return sha256(der[: der.index(contents) + len(contents)]).digest()


def _contents(der: bytes) -> bytes:
    (_, first), *_ = _elements(der)
    return first


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the contents of each of a series of DER elements."""
    while der:
        tag, size = der[:2]
        start = 2
        if size & 0x80:  # the low bits say how many bytes hold the size
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield tag, der[start : start + size]
        der = der[start + size :]


def _unix_time(tag: int, value: bytes) -> float:
    text = value.decode()
    if tag == _UTC_TIME_TAG:  # two digits stand for the years 1950 to 2049
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%S%z").timestamp()
